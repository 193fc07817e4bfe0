"""Stores the `log_history` of a Trainer so that a save encodes only the new rows.

Value by value, 100,000 rows take a second at each save, and as one JSON text a third of that. So a
long log is a tensor of bytes with one line of JSON for each row, which a save only copies.
"""

from __future__ import annotations

import json
from typing import Any

import numpy as np

#: A log up to this length stays a list, which `tierkeep inspect` shows as it is.
_ROWS_MAX = 1000


class Log:
    """The rows that were encoded so far. The Trainer only appends rows."""

    def __init__(self) -> None:
        self._bytes = np.empty(0, np.uint8)
        self._size = self._count = 0
        self._last: Any = None

    def stored(self, rows: list[Any]) -> Any:
        """What a save stores for `rows`."""
        if len(rows) <= _ROWS_MAX:
            return rows
        if len(rows) < self._count or (self._count and rows[self._count - 1] is not self._last):
            self._size = self._count = 0  # Somebody has cut or replaced the log.
        text = "".join(f"{json.dumps(row, default=plain)}\n" for row in rows[self._count :])
        new = np.frombuffer(text.encode(), np.uint8)
        end = self._size + len(new)
        if end > len(self._bytes):
            room = np.empty(2 * end, np.uint8)
            room[: self._size] = self._bytes[: self._size]
            self._bytes = room
        self._bytes[self._size : end] = new
        self._size, self._count, self._last = end, len(rows), rows[-1]
        return self._bytes[:end]


def rows_of(stored: Any) -> Any:
    """The rows of a stored log: a list, one JSON text, or lines of JSON."""
    if isinstance(stored, np.ndarray):
        stored = "[" + stored.tobytes().decode().rstrip("\n").replace("\n", ",") + "]"
    return json.loads(stored) if isinstance(stored, str) else stored


def plain(value: Any) -> Any:
    """A number of numpy or torch as a plain number, because JSON needs one. Metrics may have such
    numbers.
    """
    return value.item()
