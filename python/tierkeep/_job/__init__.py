"""The life cycle of a training job, which is the same for every way in.

`job.py` has the class `Job`, which an adapter calls from its framework's hooks. `decisions.py` has
its rules as pure functions, and `native.py` the interface to a framework's own checkpoints.

The other files have what several adapters share. `launcher.py` reports to `tierkeep run`, and
`managers/` serves frameworks that go on writing checkpoints of their own.
"""
