"""Attaches to `CheckpointManager` (`v0`) and to `v1.training.Checkpointer` (`v1`) of Orbax.

Both translate their arguments into `items`, and `manager` does the rest.
"""
