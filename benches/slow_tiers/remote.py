"""Calls the methods of an object in another process, with lines of JSON on its stdin and stdout."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any


class Remote:
    """Runs a script of this folder that calls `serve`. `prefix` is a command that wraps it."""

    def __init__(self, prefix: Sequence[str], script: str, *args: object) -> None:
        command = [*prefix, sys.executable, str(Path(__file__).with_name(script)), *map(str, args)]
        self._script = script
        self._process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )

    def __enter__(self) -> Remote:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.communicate()

    def send(self, method: str, *args: object) -> None:
        print(json.dumps([method, *args]), file=self._process.stdin, flush=True)

    def receive(self) -> Any:
        assert self._process.stdout is not None
        if not (line := self._process.stdout.readline()):
            raise RuntimeError(f"{self._script} exited with code {self._process.wait()}")
        return json.loads(line)

    def call(self, method: str, *args: object) -> Any:
        self.send(method, *args)
        return self.receive()


def serve(target: object) -> None:
    for line in sys.stdin:
        method, *args = json.loads(line)
        print(json.dumps(getattr(target, method)(*args)), flush=True)
