"""Notes on exceptions, for every supported Python. Python 3.10 has no `BaseException.add_note`."""

import sys


def add_note(error: BaseException, note: str) -> None:
    """Adds a line that a traceback shows below the error's message."""
    if sys.version_info >= (3, 11):
        error.add_note(note)
    elif len(error.args) == 1 and isinstance(error.args[0], str) and str(error) == error.args[0]:
        error.args = (f"{error}\n{note}",)
    else:
        # The arguments are data, such as a key or an errno. Only some tools show this attribute.
        vars(error).setdefault("__notes__", []).append(note)
