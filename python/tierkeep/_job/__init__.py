"""What scripts and integrations call: `Checkpointer`, and the life cycle of a training job.

An integration calls `Job` from its framework's hooks, or uses `storage.py` if the framework names a
path for each save. The other files have what several integrations share.
"""
