"""The parts `speed` and `ranks`. Each tool saves in one process, and resumes in new ones."""

from __future__ import annotations

import shutil
import statistics
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from launch import Command, FailedError, Launcher, SkippedError, Variables, rank_variables, script
from machine import require

#: tierkeep comes first, and then what it is compared with.
TOOLS = ["overlap", "blocking", "jax", "dcp", "torch", "orbax"]
#: /dev/shm must hold this many states, because two slots may use at most 80 % of it.
STATES_IN_RAM = 2.6


@dataclass
class Benchmarks:
    figures: dict[str, float]
    gigabytes: float
    gpus: int
    simulation: Variables
    is_profiled: bool

    def tools(self, chosen: Sequence[str]) -> dict[str, Any]:
        return {tool: partial(self._tool, tool) for tool in TOOLS if tool in (chosen or TOOLS)}

    def wrappers(self) -> dict[str, Any]:
        return {wrapper: partial(self._ranks, wrapper) for wrapper in ("DDP", "FSDP2")}

    def _size(self) -> float:
        """The size of the state in GB, which is less than requested if /dev/shm is small."""
        free = shutil.disk_usage("/dev/shm").free / 1e9
        size = min(self.gigabytes, free / STATES_IN_RAM)
        if size < min(self.gigabytes, 1.5):
            raise SkippedError(f"/dev/shm has only {free:.1f} GB free")
        return size

    def _note(self, tool: str, results: dict[str, Any]) -> None:
        """Keeps the figures. A list stands for its median, and the log has all its values."""
        for name, value in results.items():
            if isinstance(value, list):
                self.figures[f"{tool} {name}"] = statistics.median(value)
            elif not isinstance(value, str):
                self.figures[f"{tool} {name}"] = value

    def _tool(self, tool: str, launcher: Launcher) -> str:
        is_jax = tool in ("jax", "orbax")
        require(*{"jax": ["jax"], "orbax": ["jax", "orbax"]}.get(tool, []))
        variables = {"XLA_PYTHON_CLIENT_MEM_FRACTION": "0.22", "TIERKEEP_AGENT": "off"}
        if self.simulation:
            is_ours = tool in ("overlap", "blocking")
            variables |= self.simulation if is_ours else {"GPU_REPORT_DEVICE": "cpu"}
        profiled = {"GPU_REPORT_PROFILE": "1"} if self.is_profiled and tool in TOOLS[:3] else {}
        name, size = "bench_jax.py" if is_jax else "bench_torch.py", self._size()
        command = script(name, tool, size, launcher.ram)
        with launcher.started([*command, "save"], [variables | profiled]) as (saver,):
            try:
                launcher.wait(lambda: saver.code is not None)
            finally:
                self._note(tool, saved := saver.results())
            saver.check()
        if tool != "overlap":
            each = [variables] * (1 if self.simulation else 3)
            each += [variables | profiled] * bool(profiled)
            self._resume(tool, launcher, [*command, "resume"], each, saved["digest"])
        smaller = ", because /dev/shm is small" * (size < self.gigabytes)
        return f"the same bytes were restored; {saved['state_gb']:.2f} GB{smaller}"

    def _resume(
        self, tool: str, launcher: Launcher, command: Command, each: list[Any], digest: str
    ) -> None:
        found: dict[str, list[float]] = {}
        with launcher.started(command, each) as processes:
            launcher.wait(lambda: all(one.code is not None or one.results() for one in processes))
            for process in processes:
                (launcher.folder / f"turn-{process.popen.pid}").touch()
                launcher.wait(lambda process=process: process.code is not None)
                process.check()
                if (results := process.results())["digest"] != digest:
                    raise FailedError("a new process restored other bytes than were saved")
                for name in filter(lambda name: name.startswith("resume"), results):
                    found.setdefault(name, []).append(results[name])
        self._note(tool, found)

    def _ranks(self, wrapper: str, launcher: Launcher) -> str:
        if self.gpus < 2:
            raise SkippedError("needs 2 GPUs")
        each = [{**self.simulation, **rank} for rank in rank_variables(self.gpus)]
        process = launcher.run(script("bench_ranks.py", wrapper, self._size()), *each)
        process.check()
        self._note(wrapper, process.results())
        return f"{self.gpus} ranks"
