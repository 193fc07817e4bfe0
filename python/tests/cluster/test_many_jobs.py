"""Jobs follow each other on four real agents, at the RAM budget of docs/sizing.md.

Each agent has a mount namespace, so that one path is another disk on each node. This needs root.
"""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import json
import os
import random
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import servers
from agents import COMMAND, Agent
from polling import until
from seeds import SEED

NODES = 4
#: `R x S`: the most that the ranks of one node save in a step.
STEP_BYTES = 4 << 20
#: `R x S x (slots + 2 x replicas)`, and the allowance for manifests and records.
BUDGET = 4 * STEP_BYTES + (1 << 20)
ENDINGS = ("closed", "killed", "killed while saving", "deleted")

#: Resumes, saves three steps with their replicas, and prints the first and the last step. Then it
#: ends as its input says.
RANK = """
import os, sys
import numpy, tierkeep

run, size, disk_every = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
rank = int(os.environ["RANK"])
state = {"x": numpy.zeros(size // 8, numpy.int64)}
ckpt = tierkeep.Checkpointer(run, replicas=1, disk_every=disk_every)
found = ckpt.restore(state)
first = found.step if found else 0
assert (state["x"] == (1000 * first + rank if found else 0)).all()
for step in range(first + 1, first + 4):
    state["x"][:] = 1000 * step + rank
    ckpt.save(step, state).wait("peer", timeout_s=60)
print(first, step, flush=True)
ending = input()
if ending == "closed":
    ckpt.close()
elif ending == "killed while saving":
    state["x"][:] = 1000 * (step + 1) + rank
    ckpt.save(step + 1, state)
os._exit(0)
"""


@dataclasses.dataclass
class Node:
    agent: Agent
    ram: Path
    disk: Path

    def status(self) -> dict[str, list[object]]:
        command = [COMMAND, "status", "--cluster", "--json", "--agent", str(self.agent.socket)]
        status: dict[str, list[object]] = json.loads(subprocess.check_output(command, timeout=60))
        return status

    def shards(self) -> list[Path]:
        """All slots, replicas and parity in RAM."""
        files = (Path(at, name) for at, _, names in os.walk(self.ram) for name in names)
        return [file for file in files if file.suffix in {".safetensors", ".slot", ".xor"}]


@dataclasses.dataclass
class Run:
    path: Path
    ranks_per_node: int
    nodes: int
    shard_bytes: int
    disk_every: int
    #: The newest step that had its replicas.
    step: int = 0


@contextlib.contextmanager
def cluster(place: Path, ram: Path, idle_s: int) -> Iterator[list[Node]]:
    key = place / "cluster.key"
    key.write_text("a key that only this test uses")
    (place / "runs").mkdir()
    addresses = [f"127.0.0.1:{port}" for port in servers.ports(NODES)]
    with contextlib.ExitStack() as stack:
        nodes = []
        for index, address in enumerate(addresses):
            disk, memory = place / f"disk{index}", ram / f"ram{index}"
            disk.mkdir()
            memory.mkdir()
            mount = 'mount --bind "$1" "$2" && shift 2 && exec "$@"'
            agent = Agent(
                memory, "--insecure", "--cluster-key", str(key), "--seeds", ",".join(addresses),
                "--gossip", address, "--node", f"n{index}", "--labels", f"host=h{index}",
                "--ram-bytes-max", str(BUDGET), "--idle", f"{idle_s}s",
                before=["unshare", "--mount", "sh", "-c", mount, "sh", str(disk), f"{place}/runs"],
            )  # fmt: skip
            stack.callback(agent.stop, signal.SIGKILL)
            nodes.append(Node(agent, memory, disk))
        until(lambda: all(len(node.status()["members"]) == NODES for node in nodes), "all members")
        try:
            yield nodes
        except AssertionError:
            for node in nodes:
                print(*node.agent.log.read_text().splitlines()[-60:], *node.shards(), sep="\n")
            raise


def run_job(run: Run, placement: list[Node], ending: str) -> None:
    """Fails unless the job resumes from its newest step, and each step gets its replicas."""
    with contextlib.ExitStack() as stack:
        ranks = []
        for rank, node in enumerate(placement):
            assert node.agent.process is not None
            command = ["nsenter", "--mount", "--target", str(node.agent.process.pid)]
            command += [sys.executable, "-c", RANK, str(run.path)]
            command += [str(run.shard_bytes), str(run.disk_every)]
            env = {"RANK": str(rank), "WORLD_SIZE": str(len(placement)), "OMP_NUM_THREADS": "1"}
            env |= {"TIERKEEP_AGENT": str(node.agent.socket), "TIERKEEP_RAM_DIR": str(node.ram)}
            pipe = subprocess.PIPE
            process = subprocess.Popen(
                command, env=os.environ | env, stdin=pipe, stdout=pipe, text=True
            )
            ranks.append(stack.enter_context(process))
            stack.callback(process.kill)
        for process in ranks:
            assert process.stdout is not None
            steps = process.stdout.readline().split()
            assert steps, "a rank has failed: see its error output"
            first, last = map(int, steps)
            assert run.step <= first <= run.step + 1
        run.step = last
        for process in ranks:
            assert process.stdin is not None
            print(ending, file=process.stdin, flush=True)
        assert [process.wait(120) for process in ranks] == [0] * len(ranks)


def new_run(rng: random.Random, path: Path) -> Run:
    per_node = rng.choice((1, 1, 2))
    step_bytes = rng.choice((STEP_BYTES, rng.randrange(STEP_BYTES // 4, STEP_BYTES)))
    nodes = rng.choice((1, 2, 3, NODES, NODES))
    return Run(path, per_node, nodes, step_bytes // per_node, rng.choice((1, 2, 1000)))


@pytest.mark.parametrize(
    ("jobs", "idle_s"),
    [pytest.param(3, 3, marks=pytest.mark.system), pytest.param(50, 30, marks=pytest.mark.long)],
)
def test_consecutive_jobs_each_get_replicas_and_leave_no_data_in_ram(
    tmp_path: Path, ram: Path, jobs: int, idle_s: int
) -> None:
    rng = random.Random(SEED)
    runs: list[Run] = []
    endings: collections.Counter[str] = collections.Counter()
    restarts = 0
    deleted: list[Path] = []
    with cluster(tmp_path, ram, idle_s) as nodes:
        for job in range(jobs):
            if runs and rng.random() < 0.5:
                run = rng.choice((runs[-1], runs[-1], rng.choice(runs)))
                runs.remove(run)
                restarts += 1
            else:
                run = new_run(rng, tmp_path / "runs" / f"run{job}")
            placement = rng.sample(nodes, run.nodes) * run.ranks_per_node
            rng.shuffle(placement)
            ending = rng.choice(ENDINGS)
            names = [nodes.index(node) for node in placement]
            print(f"job {job}: {run.path.name} from step {run.step} on nodes {names}, {ending}")
            run_job(run, placement, "closed" if ending == "deleted" else ending)
            endings[ending] += 1
            if ending == "deleted":
                variables = os.environ | {"TIERKEEP_AGENT": str(nodes[0].agent.socket)}
                subprocess.run([COMMAND, "rm", run.path], env=variables, check=True, timeout=120)
                deleted += [node.disk / run.path.name for node in nodes]
            else:
                runs.append(run)

        until(
            lambda: not any(node.shards() for node in nodes),
            lambda: f"the deletion of {[node.shards() for node in nodes]}",
            within=idle_s + 90,
        )
        assert [folder for folder in deleted if folder.exists()] == []
        print(
            f"{jobs} jobs ({restarts} restarts; {dict(endings)}) on {NODES} agents with "
            f"{BUDGET >> 20} MiB each: all got their replicas, and no shard is left in RAM"
        )
