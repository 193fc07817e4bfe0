"""A Checkpointer beside a framework's own checkpoint manager, which goes on writing its steps.

`run` decides what is saved and resumed, and knows no framework. The other modules connect one
manager each. A "native" step is one that the manager has written itself.
"""
