"""Which rank this process is, and how the ranks of a job agree.

They agree through the key-value store of their process group (`store.py`), and not by collectives.
A store needs no device, works from any thread, and lets every wait have a limit.

| All ranks must come | |
|---|---|
| `broadcast.py` | gives them rank 0's value, and with it the id of this start (`identity.py`) |
| `group.py` | gives them one decision about the reports of all, under that id |

| A rank may be late, or may never come | |
|---|---|
| `intersection.py` | compares their values within a training step |
| `roll_call.py` | forms a group for a call that is not a collective |
"""
