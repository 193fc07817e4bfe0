"""`Checkpointer.loop`: the steps (`loop`), their epochs (`epochs`), and what it saves beside the
state (`progress`). The position in the data is the job of `_loaders`.
"""
