"""Runs the starts of a plan on the nodes of a lab, and destroys what each interruption destroys.

Ranks are forked, so `tierkeep run` gets the stand-in of `comparison.starts` as its command. The
native folder stands for a bucket: it survives everything.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import json
import logging
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import nodes_job
import processes
from lab import COMMAND, Lab, Node
from polling import TimedOutError, until
from repository import ROOT, python_path
from servers import BUCKET

from comparison.managers.loop import End
from comparison.managers.plan import Plan, Start
from comparison.starts import STAND_IN

logger = logging.getLogger("comparison")

_VARIABLES = {"OMP_NUM_THREADS": "1", "JAX_PLATFORMS": "cpu", "JAX_NUM_CPU_DEVICES": "1"}
_SCRIPT = "comparison.managers.{}_script"
SERVERS = {
    "orbax": processes.OwnServer(
        sys.executable, _SCRIPT.format("orbax"), **_VARIABLES, **python_path()
    ),
    "torchtitan": processes.OwnServer(
        ROOT / "build/tools/torchtitan/bin/python",
        _SCRIPT.format("torchtitan"),
        **_VARIABLES,
        **python_path(ROOT / "build/tools/torchtitan/package"),
    ),
}
_PORTS = itertools.cycle(range(21_000, 30_000))
_LIMIT_SECONDS = 300


class Cluster:
    """Three nodes for one job at a time."""

    def __init__(self, lab: Lab, stack: contextlib.ExitStack) -> None:
        self.lab = lab
        self._stack = stack

    @functools.cached_property
    def bucket_variables(self) -> dict[str, str]:
        options = self._stack.enter_context(nodes_job.store(self.lab))
        return {name.upper(): value for name, value in options.items()}


@contextlib.contextmanager
def new_cluster() -> Iterator[Cluster]:
    with nodes_job.cluster(3) as lab, contextlib.ExitStack() as stack:
        yield Cluster(lab, stack)


class Rank:
    """One process of a start, with its launcher."""

    process: processes.Forked

    def __init__(self, path: Path) -> None:
        self.log = path.with_suffix(".log")
        self.records = path.with_suffix(".jsonl")
        self.records.touch()
        self.launcher: subprocess.Popen[str] | None = None
        #: None if it was still running at the end of the start.
        self.code: int | None = None

    def all(self, kind: str) -> list[Any]:
        lines = self.records.read_text().split("\n")[:-1]
        return [value for name, value in map(json.loads, lines) if name == kind]

    def warnings(self) -> list[str]:
        printed = re.findall(r"tierkeep: (?:warning|error): (.*)", self.log.read_text())
        return [*self.all("warning"), *printed]

    def finish(self) -> None:
        self.process.communicate()
        if self.launcher is not None:
            self.launcher.communicate(f"{self.process.wait()}\n", timeout=_LIMIT_SECONDS)
            if self.code is not None:
                self.code = self.launcher.returncode
        logger.debug("%s:\n%s%s", self.log.stem, self.records.read_text(), self.log.read_text())


class Job:
    def __init__(self, plan: Plan, cluster: Cluster) -> None:
        self._plan = plan
        self._lab = lab = cluster.lab
        self._root = root = Path(tempfile.mkdtemp(dir=lab.root))
        self._native = root / "native"
        framework = plan.manager.partition("-")[0]
        self._server = SERVERS[framework]
        self._script = _SCRIPT.format(framework)
        run, disk, _ = nodes_job.PLACES[plan.place]
        roots = {
            "shared": root / ("bucket" if run.startswith("file:") else "cluster"),
            "local": lab.here / "disk",
            "bucket": f"{BUCKET}/{root.name}",
        }
        self._run = run.format(**roots)
        self._disk = disk and disk.format(**roots)
        keys = cluster.bucket_variables if run.startswith("s3:") else {}
        self._variables = self._server.variables | keys
        self._variables |= {
            "TIERKEEP_AGENT": lab.nodes[0].socket if plan.has_installed_agents else "",
            "TIERKEEP_STATE_DIR": str(root / "cluster/home"),
            "TMPDIR": str(root),
        }
        if plan.way == "run":
            self._variables |= {f"tierkeep_{k}".upper(): str(v) for k, v in plan.schedule.items()}
        for node in lab.nodes:
            node.variables = keys
        self._replace(lab.nodes)

    def _replace(self, nodes: list[Node]) -> None:
        for node in nodes:
            node.kill_all()
            node.replace()
            shutil.rmtree(node.root / "state", ignore_errors=True)
        if self._plan.has_installed_agents:
            for node in nodes:
                node.start_agent()
            self._lab.gathered(self._lab.nodes, _LIMIT_SECONDS)

    def run(self, start: Start, **more: Any) -> list[Rank]:
        """Returns after the end of the start. `more` is for `loop`."""
        nodes = self._lab.nodes[: start.nodes]
        port = next(_PORTS)
        job = self._plan._asdict() | start._asdict() | more
        job |= {"run": self._run, "disk": self._disk, "native": str(self._native)}
        job |= {"script": self._script, "coordinator": f"{nodes[0].address}:{port}"}
        ranks = [self._fork(node, job | {"rank": rank}) for rank, node in enumerate(nodes)]
        with contextlib.suppress(TimedOutError):  # A rank without an exit code shows that.
            until(lambda: _has_ended(ranks), within=_LIMIT_SECONDS)
        for rank in ranks:
            rank.code = rank.process.poll()
        for rank in reversed(ranks):
            rank.process.kill()
        if all(rank.code is None for rank in ranks):
            self._destroy(start)  # At once, or the agents would store what they have in RAM.
        for rank in ranks:
            rank.finish()
        self._end_own_agents()
        return ranks

    def _fork(self, node: Node, job: dict[str, Any]) -> Rank:
        rank = Rank(self._root / f"start{job['index']}-rank{job['rank']}")
        variables = self._variables
        with rank.log.open("a") as log:
            if job["is_attached"] and job["way"] == "run":
                flags = ["--disk", self._disk] if self._disk else []
                rank.launcher = node.start(
                    COMMAND, "run", self._run, *flags, "--", sys.executable, "-IS", "-c", STAND_IN,
                    stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, text=True,
                    env=os.environ | variables,
                )  # fmt: skip
                line = rank.launcher.stdout.readline()
                assert line, rank.log.read_text()
                variables = json.loads(line)
            rank.process = self._server.python(
                "from comparison.managers import loop; loop.main()",
                json.dumps(job | {"records": str(rank.records)}),
                node=node.pid, log=log.fileno(), **variables,
            )  # fmt: skip
        return rank

    def _end_own_agents(self) -> None:
        """As a scheduler does."""
        if not self._plan.has_installed_agents:
            for node in self._lab.nodes:
                node.kill_all()

    def _destroy(self, start: Start) -> None:
        self._end_own_agents()
        if start.end is End.REPLACE:
            self._replace([self._lab.nodes[start.victim]])
        if start.end is End.LOSE_CLUSTER:
            self._replace(self._lab.nodes)
            shutil.rmtree(self._root / "cluster", ignore_errors=True)

    def native_steps(self) -> set[int]:
        folders = [*self._native.glob("*")]
        of_orbax = {int(it.name) for it in folders if it.name.isdecimal()}
        complete = [it.name for it in folders if (it / ".metadata").exists()]
        return of_orbax | {int(name.removeprefix("step-")) for name in complete}

    def read_native(self, step: int) -> Any:
        """In a process that cannot import tierkeep."""
        source = f"""
            import sys
            sys.modules["tierkeep"] = None
            from {self._script} import read
            print(read(sys.argv[1], {step}))
        """
        reader = self._server.python(source, self._native, node=self._lab.nodes[0].pid)
        code, output, errors = processes.ended(reader)
        assert code == 0, f"the native step {step} cannot be read: {errors[-600:]}"
        return json.loads(output)


def _has_ended(ranks: list[Rank]) -> bool:
    codes = {rank.process.poll() for rank in ranks}
    has_failed = not codes <= {None, 0, 143}
    return None not in codes or has_failed or bool(ranks[0].all("halted"))
