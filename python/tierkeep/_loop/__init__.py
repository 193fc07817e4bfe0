"""`Checkpointer.loop`: the steps (`loop`), what it saves beside the state (`progress`), and the
position in the data (`data`, with one of the `readers` for each kind).
"""
