"""Compares interrupted jobs that use `ckpt.loop` with the same loop, undisturbed and without
tierkeep: in one process, with DDP, with FSDP2 and with JAX. `make compare-loop SEEDS=7` runs one.
"""
