"""A job under the real torchrun on the nodes of a lab, and the failures of accelerators."""

import contextlib
import itertools
import json
import os
import signal
import subprocess
import sys
from pathlib import Path

from polling import until

_PORTS = itertools.count(23_000)


def send_to_all(pids, number):
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


def _is_agent(pid):
    with contextlib.suppress(OSError):
        return b"\0agent\0job\0" in Path(f"/proc/{pid}/cmdline").read_bytes()
    return False


class FailingJob:
    """`run` is None for a job without checkpoints. `prefix` goes before torchrun."""

    def __init__(self, folder, run, *, rank_mb=1, step_s=0.1, total=10**6, **options):
        self.folder = folder
        self.nodes = []
        self.launchers = []
        self._ranks = 0
        folder.mkdir()
        spec = {"run": run and str(run), "rank_mb": rank_mb, "step_s": step_s, "total": total}
        (folder / "spec.json").write_text(json.dumps({**spec, "options": options}))

    def launch(self, nodes, *, ranks_a_node=1, restarts=0, prefix=(), **variables):
        self.nodes = nodes
        self._ranks = len(nodes) * ranks_a_node
        port = next(_PORTS)
        env = {
            **os.environ,
            "GLOO_SOCKET_IFNAME": "eth0",
            "OMP_NUM_THREADS": "1",
            "TIERKEEP_STATE_DIR": str(self.folder / "home"),
            "TORCH_CPP_LOG_LEVEL": "ERROR",
            # Otherwise gloo finds the addresses of the dead ranks in the store.
            "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1",
            **variables,
        }
        self.launchers = []
        for node in nodes:
            torchrun = [
                *(sys.executable, "-m", "torch.distributed.run", f"--nnodes={len(nodes)}"),
                *(f"--nproc-per-node={ranks_a_node}", f"--max-restarts={restarts}"),
                *("--rdzv-backend=c10d", f"--rdzv-endpoint={nodes[0].address}:{port}"),
                *(f"--rdzv-conf=is_host={int(node is nodes[0])}", f"--local-addr={node.address}"),
                *(str(Path(__file__).with_name("failing_rank.py")), str(self.folder)),
            ]
            with (self.folder / "log").open("a") as log:
                output = {"stdout": log, "stderr": subprocess.STDOUT}
                self.launchers.append(node.start(*map(str, prefix), *torchrun, env=env, **output))

    @property
    def log(self):
        return (self.folder / "log").read_text()

    def events(self, kind, after=0.0):
        path = self.folder / "events"
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return [it for it in map(json.loads, lines) if it["kind"] == kind and it["at"] > after]

    def wait_for(self, kind, after=0.0, step=0):
        """The event of the last rank to get that far, after the time `after`."""

        def of_all_ranks():
            first = {}
            for event in self.events(kind, after):
                if event["step"] >= step:
                    first.setdefault(event["rank"], event)
            return list(first.values()) if len(first) == self._ranks else None

        try:
            events = until(of_all_ranks, f"all ranks have {kind}", within=150)
        except AssertionError as error:
            error.add_note(self.log[-6000:])
            raise
        assert all(event.get("is_right", True) for event in events), "the weights are wrong"
        return max(events, key=lambda event: event["at"])

    def fail(self, rank, how):
        """`how` is "kill", "exception", "abort" or "hang". Returns the event."""
        before = len(self.events("failed"))
        staged = self.folder / "request"
        staged.write_text(how)
        staged.rename(self.folder / f"fail-{rank}")
        return until(lambda: self.events("failed")[before:], "the rank has failed")[0]

    def end_processes(self, nodes=None):
        """Kills the launchers and the ranks, as a scheduler does. The agents stay."""
        for node in nodes or self.nodes:
            send_to_all([pid for pid in node.pids() if not _is_agent(pid)], signal.SIGKILL)
            node.kill()

    @staticmethod
    def lose(node):
        """No other node hears anything of it any more."""
        node.cut()
        node.kill_all()

    @staticmethod
    def freeze(node):
        """It keeps its locks in the shared folder."""
        node.cut()
        send_to_all(node.pids(), signal.SIGSTOP)

    def replace_pods(self):
        """All processes end, and the nodes return with empty RAM."""
        for node in self.nodes:
            node.kill_all()
            node.reboot()
