"""A Slurm cluster on the nodes of a lab: a slurmd on each, and the controller on the first.

Partition `low` is preempted by `high`, as on clusters that share their GPUs: jobs get the signal
that they ask for, and a minute to end. With `has_defaults` they get SIGTERM instead, and Slurm's
usual `KillWait`. Partition `sudden` has no grace time.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path

from agents import COMMAND
from lab import Lab, Node
from polling import until

DAEMONS = ("munged", "slurmctld", "slurmd")

SETTINGS = """\
ClusterName=tierkeep
SlurmctldHost=n0
SlurmUser=root
StateSaveLocation={place}/state
SlurmdSpoolDir={place}/spool/%n
SlurmdPidFile={place}/slurmd-%n.pid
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
{signals}
NodeName={nodes} CPUs=16
PartitionName=low Nodes=ALL Default=YES PriorityTier=1 GraceTime=60
PartitionName=sudden Nodes=ALL PriorityTier=1
PartitionName=high Nodes=ALL PriorityTier=10 PreemptMode=OFF
"""


def why_not() -> str | None:
    """Why there can be no cluster here, if that is so."""
    if os.geteuid() != 0:
        return "slurmd wants root"
    missing = [name for name in DAEMONS if shutil.which(name) is None]
    return f"{', '.join(missing)} not installed" if missing else None


class Slurm:
    def __init__(self, lab: Lab, has_defaults: bool = False) -> None:
        self.lab = lab
        self.place = place = lab.root / "slurm"
        for name in ("munge", "state", "spool"):
            (place / name).mkdir(parents=True)
        (place / "munge" / "key").write_bytes(os.urandom(64))
        (place / "munge" / "key").chmod(0o400)
        version = subprocess.run(["slurmd", "-V"], capture_output=True, text=True).stdout
        year = int(version.split()[-1].split(".")[0])
        preempt = "PreemptParameters=send_user_signal"
        if year < 23:
            preempt = "SlurmctldParameters=preempt_send_user_signal"
        nodes = ",".join(node.name for node in lab.nodes)
        signals = "" if has_defaults else f"KillWait=2\n{preempt}"
        text = SETTINGS.format(nodes=nodes, place=place, signals=signals)
        (place / "slurm.conf").write_text(text)
        # The nodes have no control groups, and only this plugin does not look for them.
        (place / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")
        munge = place / "munge"
        files = {name: munge / name for name in ("key", "socket", "pid", "log", "seed")}
        words = [f"--{name}-file={path}" for name, path in files.items() if name != "socket"]
        first = lab.nodes[0]
        self._start(
            first, "munged", "--foreground", "--force", f"--socket={files['socket']}", *words
        )
        self.until(files["socket"].exists, "munged listens")
        self._start(first, "slurmctld", "-D")
        for node in lab.nodes:
            self._start(node, "slurmd", "-D")
        self.until(lambda: self.ask("sinfo", "--noheader", "--format=%t") == "idle", "idle nodes")

    def _env(self) -> dict[str, str]:
        """Jobs get it too, from `sbatch`."""
        path = f"{Path(COMMAND).parent}:{os.environ['PATH']}"
        home = {"TIERKEEP_STATE_DIR": str(self.place / "home")}
        return os.environ | home | {"PATH": path, "SLURM_CONF": str(self.place / "slurm.conf")}

    def _start(self, node: Node, *words: str) -> None:
        with (self.place / f"{words[0]}-{node.name}.out").open("w") as out:
            node.start(*words, env=self._env(), stdout=out, stderr=out)

    def ask(self, *words: str) -> str:
        command = self.lab.nodes[0].command(*words)
        done = subprocess.run(command, env=self._env(), capture_output=True, text=True, timeout=60)
        return done.stdout.strip()

    def until(self, so: Callable[[], bool], what: str, within: float = 120) -> None:
        """Adds the ends of the logs to a failure."""

        def with_logs() -> str:
            logs = [f"{f}:\n{f.read_text()[-2000:]}" for f in sorted(self.place.glob("*.out"))]
            return "\n".join([what, *logs])

        until(so, with_logs, within, pause=0.1)

    def submit(self, script: Path, *options: str) -> Job:
        out = self.place / "job-%j.out"
        words = ["sbatch", "--parsable", f"--output={out}", *options]
        number = self.ask(*words, str(script))
        assert number.isdigit(), number
        return Job(self, number)


class Job:
    def __init__(self, slurm: Slurm, number: str) -> None:
        self.slurm, self.number = slurm, number

    def output(self) -> str:
        out = self.slurm.place / f"job-{self.number}.out"
        return out.read_text() if out.exists() else ""

    def wait_for_output(self, text: str) -> None:
        self.slurm.until(lambda: text in self.output(), f"the job says {text!r}")

    def state(self) -> str:
        return self.slurm.ask("squeue", f"--jobs={self.number}", "--noheader", "--format=%T")

    def wait_for_end(self) -> str:
        """For a running job. Returns "PENDING" if it was requeued, and otherwise ""."""
        self.slurm.until(lambda: self.state() in ("", "PENDING"), "the job ends")
        return self.state()

    def crash(self) -> None:
        """Kills the processes of the job's first step."""
        self.slurm.ask("scancel", "--signal=KILL", f"{self.number}.0")

    def start_again(self) -> None:
        """Waits until the job is back in the queue, and spares it Slurm's two minutes there."""
        self.slurm.until(lambda: self.state() == "PENDING", "the job is queued again")
        # slurmd counts in whole seconds, and kills a job that starts in the second of its last end.
        self.slurm.ask("scontrol", "update", f"JobId={self.number}", "StartTime=now+3")
