"""The README's training under torchrun, on two nodes that share only a folder and have no agents.

Each node has its own network, /dev/shm and host name, so this needs root.
"""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from lab import Lab, LabUnavailableError, Node, check

README = Path(__file__).parents[2] / "README.md"

#: What the README's script needs for several ranks, each with its own data, and for fewer steps.
CHANGES = {
    "torch.manual_seed(0)\n": (
        'torch.distributed.init_process_group("gloo")\n'
        "torch.manual_seed(torch.distributed.get_rank())\n"
    ),
    "optimizer = ": "model = torch.nn.parallel.DistributedDataParallel(model)\noptimizer = ",
    "5_001": "601",
    "% 1000": "% 200",
}

#: Keeps a job from finishing before the test has killed it.
PAUSE = """\
        if step == int(os.environ["PAUSE_AT"]):
            print("paused")
            signal.pause()
"""


def training_script() -> str:
    page = re.search(r"^```python\n(.*?)^```", README.read_text(), re.M | re.S)
    assert page
    script = page[1]
    for old, new in CHANGES.items():
        assert script.count(old) == 1, old
        script = script.replace(old, new)
    return f"import os, signal\n{script}{PAUSE}torch.distributed.destroy_process_group()\n"


@pytest.fixture
def nodes() -> Iterator[list[Node]]:
    try:
        check()
    except LabUnavailableError as e:
        if os.environ.get("TIERKEEP_LAB") == "require":
            raise
        pytest.skip(f"NOT TESTED: nodes that share a folder: {e}")
    with Lab(2) as lab:
        hosts = "".join(f"{node.address} {node.name}\n" for node in lab.nodes)
        (lab.root / "hosts").write_text(f"127.0.0.1 localhost\n{hosts}")
        for node in lab.nodes:
            node.run("mount", "--bind", str(lab.root / "hosts"), "/etc/hosts")
            node.run("mount", "-t", "tmpfs", "shm", "/dev/shm")
        try:
            yield lab.nodes
        finally:
            kill(lab.nodes)


def kill(nodes: list[Node]) -> None:
    """Kills torchrun and its workers, which have sessions of their own."""
    for node in nodes:
        for process in (process for process in node.processes if process.poll() is None):
            for children in Path(f"/proc/{process.pid}/task").glob("*/children"):
                with contextlib.suppress(ProcessLookupError, FileNotFoundError):
                    for pid in children.read_text().split():
                        os.kill(int(pid), signal.SIGKILL)
        node.kill()


def train(nodes: list[Node], folder: Path, pause_at: int = 0) -> list[list[str]]:
    """Runs the job with one rank on each node, and returns the lines that each rank printed.
    With `pause_at`, kills it after that step.
    """
    folder.mkdir(exist_ok=True)
    (folder / "train.py").write_text(training_script())
    env = {name: value for name, value in os.environ.items() if not name.startswith("TIERKEEP_")}
    env |= {"TIERKEEP_AGENT": "off", "GLOO_SOCKET_IFNAME": "eth0", "OMP_NUM_THREADS": "1"}
    env |= {"PAUSE_AT": str(pause_at)}
    jobs = []
    for rank, node in enumerate(nodes):
        enter = ("unshare", "--uts", "sh", "-c", 'hostname "$0" && cd "$1" && shift && exec "$@"')
        torchrun = (sys.executable, "-m", "torch.distributed.run", "--nnodes=2")
        place = (f"--node-rank={rank}", f"--master-addr={nodes[0].address}")
        command = (*enter, node.name, str(folder), *torchrun, *place, "train.py")
        jobs.append(node.start(*command, env=env, stdout=subprocess.PIPE, text=True))
    lines: list[list[str]] = []
    for job in jobs:
        assert job.stdout
        lines.append([])
        while (line := job.stdout.readline().rstrip()) not in ("", "paused"):
            lines[-1].append(line)
        assert line == "paused" if pause_at else job.wait() == 0, lines
    kill(nodes)
    for job in jobs:
        assert job.stdout
        job.stdout.close()
    for rank, node in enumerate(nodes):
        print(f"  rank {rank} on {node.name}: {'; '.join(lines[rank])}")
    return lines


def resumed_step(lines: list[list[str]]) -> int:
    (first,) = {of_rank[0] for of_rank in lines}
    return int(first.removeprefix("starting after step "))


def test_a_job_on_two_nodes_is_killed_and_ends_with_the_same_loss(
    nodes: list[Node], tmp_path: Path
) -> None:
    print("uninterrupted:")
    expected = train(nodes, tmp_path / "uninterrupted")
    assert resumed_step(expected) == 0 and expected[0][-1].startswith("step 600: loss ")

    print("killed after step 250:")
    assert resumed_step(train(nodes, tmp_path / "killed", pause_at=250)) == 0
    for node in nodes:
        assert ".safetensors" in node.run("find", "/dev/shm")
        node.run("sh", "-c", "umount --lazy /dev/shm && mount -t tmpfs shm /dev/shm")

    print("RAM wiped, resumed:")
    resumed = train(nodes, tmp_path / "killed")
    assert 0 < resumed_step(resumed) <= 250
    assert [lines[-1] for lines in resumed] == [lines[-1] for lines in expected]
