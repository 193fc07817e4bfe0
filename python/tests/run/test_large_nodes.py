"""NUMA nodes, several disks, and a `close` that takes long."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import uuid
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from agents import COMMAND

import tierkeep
from tierkeep._device import numa
from tierkeep._run import _session
from tierkeep._state.torch._gpus import gpus_of


@pytest.mark.slow
@pytest.mark.tmpfs
@pytest.mark.parametrize("owner", ["ram", "agent"])
@pytest.mark.parametrize(("node", "policy"), [(0, "prefer:0"), (999, "default")])
def test_ram_buffers_get_the_memory_policy_of_their_numa_node(
    request: pytest.FixtureRequest,
    monkeypatch: pytest.MonkeyPatch,
    ram: Path,
    run: Path,
    owner: str,
    node: int,
    policy: str,
) -> None:
    request.getfixturevalue(owner)
    monkeypatch.setattr(numa, "node_for", lambda gpus: node)
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, {"w": torch.ones(9999)}).wait("ram")
        maps = Path("/proc/self/numa_maps").read_text().splitlines()
        assert {line.split()[1] for line in maps if str(ram) in line} == {policy}


def test_numa_node_follows_the_gpu_or_else_the_cpus(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, text in {
        "sys/devices/system/node/node0/cpu0": "",
        "sys/devices/system/node/node1/cpu1": "",
        "sys/bus/pci/devices/0000:1b:00.0/numa_node": "0",
        "sys/bus/pci/devices/0001:9a:00.0/numa_node": "1",
        "proc/driver/nvidia/gpus/0000:1b:00.0/information": "GPU UUID: GPU-abc",
    }.items():
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text(text)
    gpus = [{"uuid": "abc"}, {"pci_domain_id": 1, "pci_bus_id": 154, "pci_device_id": 0}, {}]
    monkeypatch.setattr(numa, "_ROOT", tmp_path)
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: True)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda i: SimpleNamespace(**gpus[i]))

    def node(cpus: set[int], *indexes: int) -> int | None:
        monkeypatch.setattr(os, "sched_getaffinity", lambda _: cpus)
        kinds = [type("T", (torch.Tensor,), {"device": torch.device("cuda", i)}) for i in indexes]
        return numa.node_for(gpus_of({"w": [kind() for kind in kinds]}))

    assert [node({1}, 0), node({0, 1}, 1), node({0}, 0, 1)] == [0, 1, None]
    assert [node({1}, 2), node({1}), node({0, 1})] == [1, 1, None]


@pytest.mark.slow
@pytest.mark.parametrize("owner", ["ram", "agent"])
def test_tensor_files_on_extra_disks_are_readable_and_deleted_with_their_checkpoint(
    request: pytest.FixtureRequest,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    run: Path,
    owner: str,
) -> None:
    disks = [tmp_path / "nvme1", tmp_path / "nvme2"]
    for disk in disks:
        disk.mkdir()
    monkeypatch.setenv("TIERKEEP_EXTRA_DISKS", ":".join(map(str, disks)))
    request.getfixturevalue(owner)

    def train(path: Path, first: int, last: int) -> None:
        job = {"world_size": 3, "attempt_id": uuid.uuid4().hex}
        with contextlib.ExitStack() as stack:
            ranks = [
                stack.enter_context(tierkeep.Checkpointer(path, rank=r, **job)) for r in range(3)
            ]
            for rank, ckpt in enumerate(ranks):
                ckpt.restore(state := {"w": torch.tensor([rank, 0])})
                assert state["w"].tolist() == [rank, first - 1]
            for step in range(first, last + 1):
                for save in [
                    it.save(step, {"w": torch.tensor([r, step])}) for r, it in enumerate(ranks)
                ]:
                    save.wait("disk")

    def steps() -> list[list[int]]:
        return [sorted(int(it.parts[-3]) for it in d.rglob("*.safetensors")) for d in disks]

    def command(*words: str | Path) -> None:
        subprocess.run([COMMAND, *words], check=True)

    train(run, 1, 4)
    command("gc", run)
    assert steps() == [[3, 4]] * 2
    monkeypatch.delenv("TIERKEEP_EXTRA_DISKS")
    command("verify", run)
    if owner == "agent":
        command("rm", run)
    else:
        train(shutil.copytree(run, tmp_path / "copy", symlinks=True), 5, 7)
        assert steps() == [[3, 4]] * 2
        train(run, 5, 7)
    assert [it for disk in disks for it in disk.glob("*/*")] == []


@pytest.mark.parametrize(
    ("timeout_s", "idle_s", "waited"), [(None, 1, 2000), (None, 9e9, 1800), (900, 1, 900)]
)
def test_close_keeps_waiting_while_writes_progress_unless_a_timeout_was_given(
    run: Path, monkeypatch: pytest.MonkeyPatch, timeout_s: float | None, idle_s: float, waited: int
) -> None:
    ckpt = tierkeep.Checkpointer(run)
    handle, waits = ckpt._session.handle, []
    assert handle.idle_s() > 1e9
    ckpt.save(1, {"w": torch.ones(1)}).wait("disk")
    assert handle.idle_s() < 1e9

    def close(seconds: float, now: bool, failed: bool = False) -> bool:
        waits.extend([] if now else [seconds])
        return (now or sum(waits) >= 2000) and handle.close(60, now, failed)

    ckpt._session.opened = SimpleNamespace(
        close=close,
        idle_s=lambda: idle_s,
        settings=handle.settings,
        check_stored=handle.check_stored,
    )
    monkeypatch.setattr(_session, "time", SimpleNamespace(monotonic=lambda: sum(waits)))
    with pytest.raises(tierkeep.DeadlineError) if waited < 2000 else contextlib.nullcontext():
        ckpt.close(timeout_s)
    assert sum(waits) == waited
