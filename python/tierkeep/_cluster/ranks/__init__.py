"""Which rank this process is (`identity.py`), and how the ranks of a job agree.

They agree through the key-value store of their process group (`store.py`), and not by collectives.
A store needs no device, works from any thread, and lets every wait have a limit. No file outside
this package uses a store.

| Who waits | Call |
|---|---|
| All ranks, and a missing one is an error | `Group.decide`, or its short form `of_first_rank` |
| All ranks, but one may be late or never come | `Group.try_decide` |
| Nobody, because the first entry counts | `SharedEntries.post` |
"""
