"""An agent of a test's own."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from polling import until

COMMAND = str(Path(sys.executable).with_name("tierkeep"))


class Agent:
    """`tierkeep agent`, killed at the end; with these ``settings``, started by ``before``."""

    def __init__(self, ram: Path, *settings: str, before: Sequence[str] = ()) -> None:
        self.settings, self.before = settings, before
        self.socket = ram / "agent.sock"
        self.log = ram.with_name(ram.name + ".log")
        self.process: subprocess.Popen[bytes] | None = None
        self.start()

    def start(self) -> None:
        ram = self.socket.parent
        command = [*self.before, COMMAND, "agent", "--ram-dir", str(ram)]
        command += ["--socket", str(self.socket), *self.settings]
        with self.log.open("ab") as log:
            # A group of its own: what `before` has started ends with it.
            self.process = subprocess.Popen(command, stdout=log, stderr=log, process_group=0)
        process = self.process

        def has_started() -> bool:
            assert process.poll() is None, "the agent has exited"
            # The file is no proof: a killed agent leaves it, and the control socket opens later.
            return self.socket.exists() and self._answers()

        try:
            until(has_started, "the agent's answer", pause=0.01)
        except AssertionError as error:
            self.stop(signal.SIGKILL)
            raise AssertionError(f"the agent did not start:\n{self.log.read_text()}") from error

    def _answers(self) -> bool:
        status = [COMMAND, "status", "--json", "--agent", str(self.socket)]
        return subprocess.run(status, capture_output=True, timeout=60).returncode == 0

    def stop(self, how: signal.Signals) -> int:
        assert self.process is not None
        if how == signal.SIGKILL and self.process.poll() is None:
            os.killpg(self.process.pid, how)
        else:
            self.process.send_signal(how)
        return self.process.wait(20)
