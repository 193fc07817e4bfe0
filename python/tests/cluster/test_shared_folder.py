"""The README's training under torchrun, on nodes that have nothing but the package: two that share
a folder, and four with their own disks. The second also with JAX.
"""

from __future__ import annotations

import glob
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from lab import Node
from nodes_job import assert_nothing_is_left, cluster
from polling import until
from repository import ROOT

pytestmark = [pytest.mark.heartbeats, pytest.mark.system]

README = ROOT / "README.md"

#: What the README's script needs for several ranks, each with its own data, and for fewer steps.
CHANGES = {
    "torch.manual_seed(0)\n": (
        'torch.distributed.init_process_group("gloo")\n'
        "torch.manual_seed(torch.distributed.get_rank())\n"
    ),
    "optimizer = ": "model = torch.nn.parallel.DistributedDataParallel(model)\noptimizer = ",
    "5_000": "600",
    "% 1000": "% 200",
}

#: Keeps a job from finishing before the test has killed it.
PAUSE = """\
        if step == int(os.environ["PAUSE_AT"]):
            ckpt.save(step, state).wait(os.environ["PAUSE_LEVEL"])
            print("paused")
            signal.pause()
"""


def training_script(ranks: int) -> str:
    page = re.search(r"^```python\n(.*?)^```", README.read_text(), re.M | re.S)
    assert page
    script = page[1]
    for old, new in CHANGES.items():
        assert script.count(old) == 1, old
        script = script.replace(old, new)
    if ranks > 2:  # Without this option, DDP sums in another order in the first step of a start.
        script = script.replace("Parallel(model)", "Parallel(model, find_unused_parameters=True)")
    return f"import os, signal\n{script}{PAUSE}torch.distributed.destroy_process_group()\n"


JAX = """
import os, signal, sys
import jax, numpy as np, tierkeep
from jax.sharding import Mesh, NamedSharding, PartitionSpec

jax.config.update("jax_cpu_collectives_implementation", "gloo")
jax.distributed.initialize("n0:29500", int(sys.argv[1]), int(sys.argv[2]))
sharding = NamedSharding(Mesh(np.array(jax.devices()), "x"), PartitionSpec("x"))
state = {"w": jax.make_array_from_callback((64,), sharding, lambda at: np.arange(64.0)[at])}

@jax.jit
def update(w, step):
    loss, gradient = jax.value_and_grad(lambda w: ((w - jax.numpy.sin(step)) ** 2).mean())(w)
    return loss, w - 0.1 * gradient

with tierkeep.Checkpointer("ckpt/gpt", every=10) as ckpt:
    found = ckpt.restore(state)
    start, state = (found.step, found.state) if found else (0, state)
    print(f"starting after step {start}")
    for step in range(start + 1, 601):
        loss, state["w"] = jax.block_until_ready(update(state["w"], step))
        ckpt.step(step, state)
        if step % 200 == 0:
            print(f"step {step}: loss {float(loss):.9f}")
"""


def train(
    nodes: list[Node], folder: Path, pause_at: int = 0, framework: str = "torch", **variables: str
) -> list[list[str]]:
    """Runs the job with one rank on each node, and returns the lines that each rank printed.
    With `pause_at`, kills all processes of the nodes after that step.
    """
    script = nodes[0].lab.root / "train.py"
    script.write_text(training_script(len(nodes)) if framework == "torch" else JAX + PAUSE)
    env = {name: value for name, value in os.environ.items() if not name.startswith("TIERKEEP_")}
    env |= {
        "HOME": str(script.parent),
        "PAUSE_AT": str(pause_at),
        "PAUSE_LEVEL": "ram",
        **variables,
    }
    jobs = []
    for rank, node in enumerate(nodes):
        enter = ("sh", "-c", 'mkdir -p "$0" && cd "$0" && exec "$@"', str(folder), sys.executable)
        torchrun = ("-m", "torch.distributed.run", f"--nnodes={len(nodes)}", f"--node-rank={rank}")
        launch = (*torchrun, "--master-addr=n0") if framework == "torch" else ("-u",)
        command = (*enter, *launch, str(script), str(len(nodes)), str(rank))
        jobs.append(node.start(*command, env=env, stdout=subprocess.PIPE, text=True))
    lines: list[list[str]] = []
    for job in jobs:
        assert job.stdout
        lines.append([])
        # gloo's threads print too, which sometimes gives an empty line.
        while (line := job.stdout.readline()) not in ("", "paused\n"):
            lines[-1] += [line.rstrip()] * ("step" in line)
        assert line == "paused\n" if pause_at else job.wait() == 0, lines
    if pause_at:
        if env["PAUSE_LEVEL"] == "ram":  # No save has waited for the disk.
            until(lambda: glob.glob(f"{folder}/ckpt/gpt/0*/*/CHECKPOINT.json"), "a step is on disk")
        for pid in [pid for node in nodes for pid in node.pids()]:
            os.kill(pid, signal.SIGSTOP)  # Or an agent would notice the others' end.
        for node in nodes:
            node.kill_all()
    for job in jobs:
        assert job.stdout
        job.stdout.close()
    for rank, node in enumerate(nodes):
        print(f"  rank {rank} on {node.name}: {'; '.join(lines[rank])}")
    return lines


def resumed_step(lines: list[list[str]]) -> int:
    (first,) = {of_rank[0] for of_rank in lines}
    return int(first.removeprefix("starting after step "))


@pytest.fixture
def nodes():
    with cluster(2) as lab:
        yield lab.nodes


@pytest.mark.long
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
        node.reboot()

    print("RAM wiped, resumed:")
    resumed = train(nodes, tmp_path / "killed")
    assert 0 < resumed_step(resumed) <= 250
    assert [lines[-1] for lines in resumed] == [lines[-1] for lines in expected]


@pytest.mark.long
@pytest.mark.parametrize("framework", ["torch", "jax"])
def test_a_job_on_four_nodes_loses_one_and_resumes_from_ram_with_the_same_loss(framework):
    with cluster(5) as lab:
        (*nodes, spare), disk = lab.nodes, lab.here / "disk"
        only_ram = {"framework": framework, "TIERKEEP_DISK_EVERY": "600", "PAUSE_LEVEL": "peer"}
        print("uninterrupted:")
        expected = train(nodes, disk / "uninterrupted", **only_ram)
        assert expected[0][-1].startswith("step 600: loss ")

        print("n2 is lost with its disk after step 250:")
        train(nodes, disk / "killed", 250, **only_ram)
        nodes[2].cut()
        assert not list(lab.root.glob("n*/disk/killed/**/rank-*.json")), "no disk has a shard"
        nodes[2] = spare
        resumed = train(nodes, disk / "killed", **only_ram)
        assert resumed_step(resumed) == 250
        assert [lines[-1] for lines in resumed] == [lines[-1] for lines in expected]
        assert_nothing_is_left(nodes)
