"""A Slurm cluster of one node, on this machine: Slurm's own daemons, on ports of their own.

Partition `low` is preempted by `high`, as on clusters that share their GPUs: jobs get the signal
that they ask for, and a minute to end.
"""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

import ports
import pytest
from agents import COMMAND

DAEMONS = ("munged", "slurmctld", "slurmd")

SETTINGS = """\
ClusterName=tierkeep
SlurmctldHost={host}(127.0.0.1)
SlurmctldPort={ports[0]}
SlurmUser=root
StateSaveLocation={place}/state
SlurmdSpoolDir={place}/spool
SlurmdPidFile={place}/slurmd.pid
SlurmctldPidFile={place}/slurmctld.pid
AuthInfo=socket={place}/munge/socket
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
SelectType=select/cons_tres
SelectTypeParameters=CR_Core
SlurmdParameters=config_overrides
SchedulerType=sched/builtin
SchedulerParameters=sched_interval=1,sched_min_interval=0
MpiDefault=none
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
KillWait=2
{preempt}
NodeName=node NodeHostname={host} NodeAddr=127.0.0.1 Port={ports[1]} CPUs=16
PartitionName=low Nodes=ALL Default=YES PriorityTier=1 GraceTime=60
PartitionName=high Nodes=ALL PriorityTier=10 PreemptMode=OFF
"""


def why_not() -> str | None:
    """Why there can be no cluster here, if that is so."""
    if os.geteuid() != 0:
        return "slurmd wants root"
    missing = [name for name in DAEMONS if shutil.which(name) is None]
    return f"{', '.join(missing)} not installed" if missing else None


class Slurm:
    def __init__(self, place: Path) -> None:
        self.place = place
        for name in ("munge", "state", "spool"):
            (place / name).mkdir(parents=True)
        (place / "munge" / "key").write_bytes(os.urandom(64))
        (place / "munge" / "key").chmod(0o400)
        version = subprocess.run(["slurmd", "-V"], capture_output=True, text=True).stdout
        year = int(version.split()[-1].split(".")[0])
        preempt = "PreemptParameters=send_user_signal"
        if year < 23:
            preempt = "SlurmctldParameters=preempt_send_user_signal"
        host = socket.gethostname().split(".")[0]
        two = [ports.reserve(), ports.reserve()]
        text = SETTINGS.format(host=host, ports=two, place=place, preempt=preempt)
        (place / "slurm.conf").write_text(text)
        munge = place / "munge"
        files = {name: munge / name for name in ("key", "socket", "pid", "log", "seed")}
        words = [f"--{name}-file={path}" for name, path in files.items() if name != "socket"]
        self._daemons: list[subprocess.Popen[bytes]] = []
        try:
            self._start("munged", "--foreground", "--force", f"--socket={files['socket']}", *words)
            self.until(files["socket"].exists, "munged listens")
            self._start("slurmctld", "-D")
            self._start("slurmd", "-D", "-N", "node")
            self.until(lambda: "idle" in self.ask("sinfo", "--noheader"), "the node is idle")
        except BaseException:
            self._end_daemons()
            raise

    def _env(self) -> dict[str, str]:
        """Jobs get it too, from `sbatch`."""
        path = f"{Path(COMMAND).parent}:{os.environ['PATH']}"
        return os.environ | {"PATH": path, "SLURM_CONF": str(self.place / "slurm.conf")}

    def _start(self, *words: str) -> None:
        with (self.place / f"{words[0]}.out").open("w") as out:
            daemon = subprocess.Popen(words, env=self._env(), stdout=out, stderr=out)
        self._daemons.append(daemon)

    def ask(self, *words: str) -> str:
        done = subprocess.run(words, env=self._env(), capture_output=True, text=True, timeout=60)
        return done.stdout.strip()

    def until(self, so: Callable[[], bool], what: str, within: float = 120) -> None:
        end = time.monotonic() + within
        while not so():
            if time.monotonic() > end:
                logs = [f"{f}:\n{f.read_text()[-2000:]}" for f in sorted(self.place.glob("*.out"))]
                pytest.fail("\n".join([f"not within {within} s: {what}", *logs]))
            time.sleep(0.1)

    def submit(self, script: Path, *options: str) -> Job:
        out = self.place / "job-%j.out"
        words = ["sbatch", "--parsable", f"--output={out}", *options]
        number = self.ask(*words, str(script))
        assert number.isdigit(), number
        return Job(self, number)

    def end(self) -> None:
        """Ends all jobs, then the daemons."""
        try:
            self.ask("scancel", "--user=root")
            self.until(lambda: self.ask("squeue", "--noheader") == "", "all jobs have ended")
        finally:
            self._end_daemons()

    def _end_daemons(self) -> None:
        for daemon in reversed(self._daemons):
            daemon.terminate()
            daemon.wait(30)


class Job:
    def __init__(self, slurm: Slurm, number: str) -> None:
        self.slurm, self.number = slurm, number

    def said(self) -> str:
        out = self.slurm.place / f"job-{self.number}.out"
        return out.read_text() if out.exists() else ""

    def says(self, text: str) -> None:
        self.slurm.until(lambda: text in self.said(), f"the job says {text!r}")

    def state(self) -> str:
        return self.slurm.ask("squeue", f"--jobs={self.number}", "--noheader", "--format=%T")

    def crash(self) -> None:
        """Kills the processes of the job's first step."""
        self.slurm.ask("scancel", "--signal=KILL", f"{self.number}.0")

    def start_again(self) -> None:
        """Waits until the job is back in the queue, and spares it Slurm's two minutes there."""
        self.slurm.until(lambda: self.state() == "PENDING", "the job is queued again")
        # slurmd counts in whole seconds, and kills a job that starts in the second of its last end.
        self.slurm.ask("scontrol", "update", f"JobId={self.number}", "StartTime=now+3")
