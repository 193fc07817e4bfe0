"""`Checkpointer(publish="hf://org/model")`: sends models to the Hub while the training goes on.

Invariants:
- The training never waits: each export is a process of its own, with low priority. Only `close`
  waits, and not longer than it was told to.
- A model that was not sent is logged, with what to do about it. Only the last one fails the job.
"""

from __future__ import annotations

import importlib.util
import json
import logging
import shlex
import subprocess
import sys
import tempfile
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping
from typing import Any

from tierkeep._weights._hub import Repository
from tierkeep.errors import InvalidError

logger = logging.getLogger("tierkeep")

# The exit code of an export whose step is not there: other ranks may still be saving it.
_NOT_FOUND = 3
# The exit code of an export that cannot work, such as that of a model that its config does not fit.
_REFUSED = 2
_FOUND_WITHIN_S = 600.0
_AGAIN_S = 5.0


class Publisher:
    """Sends the models of some steps of one run, one after the other.

    Args:
        runs: returns the run's directory and its URL. A node's own directory may
            lack what other nodes saved.
    """

    def __init__(
        self, address: str, runs: Callable[[], list[str]], options: Mapping[str, str] | None
    ) -> None:
        self._repository = Repository.parse(address)
        if importlib.util.find_spec("huggingface_hub") is None:
            raise InvalidError(f"publish={address!r} needs a package: pip install huggingface_hub")
        self._runs = runs
        self._options = [f"--option={name}={value}" for name, value in (options or {}).items()]
        # The model's configuration, if the checkpoints do not carry it.
        self._config: Any = None
        self._changed = threading.Condition()
        # Steps to send. The first one stays here until it is sent.
        self._steps: deque[int] = deque()
        self._newest: int | None = None
        self._process: subprocess.Popen[str] | None = None
        self._thread: threading.Thread | None = None
        self._closed = False
        self._notes: set[str] = set()
        #: The message about the newest model, if that was not sent.
        self.failure: str | None = None

    def look_at(self, state: Any) -> None:
        """Remembers the configuration of the model in `state`."""
        if self._config is not None or not isinstance(state, Mapping):
            return
        model = state.get("model")
        while (inner := getattr(model, "module", getattr(model, "_orig_mod", None))) is not None:
            model = inner
        config = getattr(model, "config", None)
        if hasattr(config, "save_pretrained") and not hasattr(model, "save_pretrained"):
            self._config = config

    def send(self, step: int) -> None:
        """Sends the model of `step`, which is saved, after those before it."""
        with self._changed:
            if step == self._newest and self.failure is None:
                return
            self._newest, self.failure = step, None
            self._steps.append(step)
            self._changed.notify()
        if self._thread is None:
            self._thread = threading.Thread(target=self._work, name="tierkeep-publish", daemon=True)
            self._thread.start()

    def close(self, timeout_s: float) -> None:
        """Waits until all models are sent, for at most `timeout_s` seconds. Logs the others."""
        with self._changed:
            self._closed = True
            self._changed.notify()
        if self._thread is None:
            return
        self._thread.join(max(0.0, timeout_s))
        with self._changed:
            left = list(self._steps)
            self._steps.clear()
            if self._process is not None:
                self._process.terminate()
        for step in left:
            self._failed(step, "the training has ended")

    def _work(self) -> None:
        while True:
            with self._changed:
                while not self._steps and not self._closed:
                    self._changed.wait()
                if not self._steps:
                    return
                step = self._steps[0]
            try:
                code, why = self._export(step)
            except Exception as error:
                code, why = 1, f"{type(error).__name__}: {error}"
            with self._changed:
                if not self._steps:
                    return  # `close` has logged it.
                self._steps.popleft()
            if code == _REFUSED:  # The same command would fail again. Its hint says what to do.
                self._report(step, why)
            elif code:
                self._failed(step, why)
            else:
                logger.info("sent the model of step %d to %s", step, self._repository)

    def _failed(self, step: int, why: str) -> None:
        run = shlex.quote(self._runs()[-1])
        command = f"tierkeep export {run} --step {step} --to {self._repository}"
        self._report(step, f"{why}. To send it: `{command}`")

    def _report(self, step: int, why: str) -> None:
        text = f"the model of step {step} was not sent to {self._repository}: {why}"
        logger.error("%s", text)
        self.failure = text if step == self._newest else self.failure

    def _export(self, step: int) -> tuple[int, str]:
        """Sends a model. Returns the command's exit code, and why it failed."""
        with tempfile.TemporaryDirectory(prefix="tierkeep-config-") as folder:
            arguments = [f"--step={step}", f"--to={self._repository}", *self._options]
            arguments.append("--weights=model")  # Nobody is there to choose another set.
            if self._config is not None:
                self._config.save_pretrained(folder)
                arguments.append(f"--config={folder}")
            until = time.monotonic() + _FOUND_WITHIN_S
            while True:
                for run in self._runs():
                    code, stderr = self._run(["export", run, *arguments])
                    if code != _NOT_FOUND or "no matching tensor" in stderr:
                        return code, stderr or f"exit code {code}"
                with self._changed:
                    if time.monotonic() > until or not self._steps:
                        return code, stderr
                time.sleep(_AGAIN_S)

    def _run(self, arguments: list[str]) -> tuple[int, str]:
        """Runs the command. Returns its exit code, and its error."""
        process = subprocess.Popen(
            [sys.executable, "-m", "tierkeep._weights._hub"],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            text=True,
        )
        with self._changed:
            self._process = process
            if not self._steps:  # `close` has given it up meanwhile.
                process.terminate()
        _, stderr = process.communicate(json.dumps(arguments))
        with self._changed:
            self._process = None
        for line in stderr.splitlines():
            kind, _, text = line.partition(": ")
            is_of_weights = "--weights" in text or (kind == "warning" and "schedule-free" in text)
            if is_of_weights and not process.returncode and text not in self._notes:
                self._notes.add(text)
                logger.warning("`tierkeep export` to %s: %s", self._repository, text)
        lines = [line for line in stderr.splitlines() if line.startswith(("error:", "hint:"))]
        return process.returncode, "; ".join(lines)
