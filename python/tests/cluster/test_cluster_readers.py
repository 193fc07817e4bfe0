"""Readers and `tierkeep rm` on nodes with their own disks, through real agents."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
from lab import Lab, Node
from lab_jobs import needs_lab
from lab_readers import User, stop
from polling import until
from tokens import Cluster

import tierkeep

pytestmark = pytest.mark.system

OWNER, OTHER = 2001, 2002


def start_agent(node: Node) -> None:
    node.start_agent(ram_dir="/dev/shm/tierkeep-{uid}")


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    needs_lab()
    with Lab(4) as made:
        made.root.chmod(0o1777)
        for node in made.nodes:
            (node.root / "disk").chmod(0o1777)
            start_agent(node)
        made.gathered(made.nodes)
        yield made


def power_off(node: Node) -> None:
    node.lose()
    node.lab.gathered([other for other in node.lab.nodes if other is not node], 60)


def power_on(node: Node) -> None:
    node.reboot()
    start_agent(node)
    node.lab.gathered(node.lab.nodes, 60)


def check_copy(folder: Path, step: int, world: int) -> None:
    state = tierkeep.load(folder)
    for rank in range(world):
        tensor = state[f"large{rank}"]
        assert (tensor == np.arange(len(tensor)) + 10 * step + rank).all()


def files(lab: Lab, pattern: str) -> list[Path]:
    """Matches on the disks and in the RAM of all nodes."""
    rams = [Path(f"/proc/{node.pid}/root/dev/shm/tierkeep-{OWNER}") for node in lab.nodes]
    roots = [node.root / "disk" for node in lab.nodes] + rams
    return [file for root in roots for file in root.glob(pattern)]


def received(node: Node) -> int:
    return int(Path(f"/proc/{node.pid}/net/dev").read_text().partition("eth0:")[2].split()[0])


def test_only_the_owner_of_a_run_can_read_it_from_a_node_that_stores_none_of_it(lab: Lab) -> None:
    run, owner, spare = f"{lab.here}/disk/read", User(lab, OWNER), lab.nodes[3]
    ranks = owner.train(lab.nodes[:3], run, [1], numbers=3 << 20, replicas=0)
    assert "3/3  3/3" in owner.tierkeep(spare, "ls", run)
    assert "large2" in owner.tierkeep(spare, "inspect", run)
    assert "good" in owner.tierkeep(spare, "verify", run)
    before = received(spare)
    script = f"""
state = {{"small0": np.zeros(4, np.int64)}}
tierkeep.Checkpointer({run!r}).restore(state, read_only=True, include=["small0"])
small = tierkeep.load({run!r}, include=["small2"])["small2"]
print(tierkeep.latest_step({run!r}), state["small0"][0], small[0])
"""
    assert owner.python(spare, script) == "1 10 12"
    assert received(spare) - before < 9 << 20, "two chunks at most, of 72 MiB"
    assert "in use on n0, n1, n2" in owner.tierkeep(spare, "rm", run, code=5)
    stop(ranks)

    other = User(lab, OTHER)
    for command in (["ls"], ["rm"], ["restore", "--to", f"{lab.root}/taken"]):
        assert f"belongs to user {OWNER}" in other.tierkeep(spare, *command, run, code=1)
    assert other.json(spare, "ls", "--cluster") == []
    root = User(lab)
    (listed,) = (row for row in root.json(spare, "ls", "--cluster") if row["run"] == run)
    assert (listed["ram_bytes"] >= 72 << 20, listed["disk_bytes"] >> 20) == (True, 72)
    assert "3/3  3/3" in root.tierkeep(spare, "ls", run)

    without = User(lab, OWNER, ["TIERKEEP_AGENT=off"])
    for command, code in (["ls"], 0), (["verify"], 1), (["restore", "--to", f"{run}-2"], 1):
        text = without.tierkeep(lab.nodes[0], *command, run, code=code)
        assert "the other shards are on n1 and n2" in text
        assert not any(word in text for word in ("broken", "damage", "skips"))
    script = f"tierkeep.Checkpointer({run!r}).restore({{}}, read_only=True)"
    assert "UnavailableError" in without.python(spare, script, code=1)
    folders = [f"{node.root}/disk/read" for node in lab.nodes[:3]]
    without.tierkeep(spare, "restore", *folders, "--to", f"{lab.root}/joined")
    check_copy(lab.root / "joined", 1, 3)


@pytest.mark.long
def test_pin_and_gc_commands_also_apply_to_replicas_and_nodes_the_job_has_left(lab: Lab) -> None:
    run, owner, node = f"{lab.here}/disk/moved", User(lab, OWNER), lab.nodes[3]
    stop(owner.train(lab.nodes[:2], run, [1, 2], keep_last=9))
    stop(owner.train(lab.nodes[2:], run, [3], resumes=2, keep_last=9))
    owner.tierkeep(node, "pin", run, "1")
    steps = owner.json(node, "ls", run)["steps"]
    assert [(row["state"], row["pinned"]) for row in steps] == [
        ("complete", step == 1) for step in (1, 2, 3)
    ]
    owner.tierkeep(node, "gc", run, "--keep-last", "1")
    until(lambda: {int(step.name) for step in files(lab, "moved/0*")} == {1, 3})


def test_rm_deletes_nothing_while_a_job_without_an_agent_uses_the_run(lab: Lab) -> None:
    run, owner, node = f"{lab.here}/disk/used", User(lab, OWNER), lab.nodes[3]
    ranks = owner.train(lab.nodes[:1], run, [1], agent=False, replicas=0, ram_dir="/dev/shm/other")
    assert "in use on n0" in owner.tierkeep(node, "rm", run, code=5)
    stop(ranks)
    assert owner.json(node, "ls", run)["resume"]["step"] == 1
    owner.tierkeep(node, "rm", run)
    assert not files(lab, "used/*")


@pytest.mark.long
def test_gc_needs_force_if_half_of_the_nodes_are_down() -> None:
    needs_lab()
    with Lab(2) as lab:
        lab.start_agents()
        run, root, node = f"{lab.here}/disk/half", User(lab), lab.nodes[0]
        stop(root.train(lab.nodes, run, [1, 2], keep_last=9))
        power_off(lab.nodes[1])
        first = node.root / f"disk/half/{1:020}"
        assert "pinned on n1" in root.tierkeep(node, "gc", run, "--keep-last", "1", code=5)
        assert first.exists()
        root.tierkeep(node, "gc", run, "--keep-last", "1", "--force")
        assert not first.exists()


@pytest.mark.long
def test_gc_keeps_an_older_good_checkpoint_if_the_newest_is_damaged(lab: Lab) -> None:
    run, owner, node = f"{lab.here}/disk/last", User(lab, OWNER), lab.nodes[3]
    stop(owner.train(lab.nodes[:2], run, [1, 2, 3], keep_last=9))
    until(lambda: not owner.json(node, "gc", run, "--dry-run")["live"])
    copies = files(lab, "last*/0*3/*/rank-000000*.safetensors")
    assert len(copies) > 1
    for copy in copies:
        with copy.open("r+b") as file:
            file.write(b"rot")
        assert "is damaged" in owner.tierkeep(node, "gc", run, "--keep-last", "1", code=4)
    assert owner.python(node, f"print(tierkeep.load({run!r}, step=1)['small0'][0])") == "10"
    owner.tierkeep(node, "pin", run, "1")
    assert "deleted step 2" in owner.tierkeep(node, "gc", run, "--keep-last", "1")


def test_one_intact_copy_is_enough_to_restore_and_verify_lists_the_damaged_ones(lab: Lab) -> None:
    run, owner, node = f"{lab.here}/disk/rot", User(lab, OWNER), lab.nodes[3]
    stop(owner.train(lab.nodes[:2], run, [1]))
    copies = files(lab, "rot*/0*/*/rank-000000*.safetensors")
    assert len(copies) == 4
    good = copies[0].read_bytes()
    for index, intact in enumerate(copies[:2]):
        for copy in copies:
            with copy.open("r+b") as file:
                file.write(good if copy == intact else b"rot")
        owner.tierkeep(node, "restore", run, "--to", f"{lab.root}/rot{index}")
        check_copy(lab.root / f"rot{index}", 1, 2)
        assert owner.python(node, f"print(tierkeep.load({run!r})['small0'][0])") == "10"
    text = owner.tierkeep(node, "verify", run, code=4)
    assert "3 damaged files" in text
    assert "restorable from other copies" in text
    assert "found 3 of its files damaged" in User(lab).tierkeep(lab.nodes[0], "status")
    for copy in copies:
        with copy.open("r+b") as file:
            file.write(good)
    owner.tierkeep(node, "verify", run)
    assert "of its files damaged" not in User(lab).tierkeep(lab.nodes[0], "status")


def test_runs_are_read_and_removed_while_a_node_is_away(lab: Lab) -> None:
    owner, node, away = User(lab, OWNER), lab.nodes[0], lab.nodes[1]
    parity, bare, gone = (f"{lab.here}/disk/{name}" for name in ("parity", "bare", "gone"))
    stop(owner.train(lab.nodes, parity, [1], 1 << 20, redundancy="xor:4", disk_replicas=False))
    stop(owner.train(lab.nodes[:2], bare, [1], replicas=0))
    stop(owner.train(lab.nodes[:3], gone, [1]))
    (node.root / "disk/gone/notes.txt").touch()
    power_off(away)
    try:
        owner.tierkeep(node, "restore", parity, "--to", f"{lab.root}/rebuilt")
        check_copy(lab.root / "rebuilt", 1, 4)
        assert "good" in owner.tierkeep(node, "verify", parity)
        text = owner.tierkeep(node, "ls", bare, code=1)
        assert "no answer from n1" in text
        assert "broken" not in text
        assert "is pinned" in owner.tierkeep(node, "pin", bare, "1")
        assert "no answer from n1" in owner.tierkeep(node, "rm", gone)
    finally:
        power_on(away)
    until(lambda: files(lab, "gone*/*") == [node.root / "disk/gone/notes.txt"])
    assert gone not in owner.tierkeep(away, "ls", "--cluster")
    stop(owner.train(lab.nodes[:2], gone, [1], resumes=None))


def test_tenant_and_operator_find_a_run_by_the_path_the_trainer_used() -> None:
    needs_lab()
    with Lab(2) as lab:
        lab.root.chmod(0o1777)
        issuer, control = Cluster(lab.root / "issuer"), f"{lab.here}/private/control.sock"
        for node in lab.nodes:
            node.variables["TIERKEEP_CONTROL"] = control
        lab.start_agents(
            identity="kubernetes",
            disk_dir=f"{lab.here}/disk",
            token_keys=str(issuer.keys),
            control=control,
        )
        teams = []
        for name in ("team-a", "team-b"):
            (lab.root / name).write_text(issuer.token(name, "trainer"))
            teams.append(User(lab, OWNER, [f"TIERKEEP_TOKEN_FILE={lab.root / name}"]))
        node, run = lab.nodes[0], f"/runs-{os.getpid()}/gpt"
        ranks = teams[0].train(lab.nodes, run, [1], replicas=0)
        script = f"""
found = tierkeep.Checkpointer({run!r}).restore({{}}, read_only=True, strict=False)
print(found.step, tierkeep.load({run!r})["small1"][0])
"""
        assert teams[0].python(node, script) == "1 11"
        stop(ranks)
        real = f"{lab.here}/disk/team-a/trainer{run}"
        teams[1].tierkeep(node, "ls", run, code=3)
        teams[1].tierkeep(node, "rm", real, code=3)
        assert teams[1].json(node, "ls", "--cluster") == []
        User(lab, OTHER).tierkeep(node, "ls", "--cluster", code=1)

        operator = User(lab, 0, ["TIERKEEP_AGENT=", f"TIERKEEP_CONTROL={control}"])
        operator.tierkeep(node, "restore", run, "--to", f"{lab.root}/copy")
        check_copy(lab.root / "copy", 1, 2)
        resume = f"tierkeep.Checkpointer('{lab.root}/volume').restore({{}})"
        teams[0].tierkeep(node, "restore", run, "--to", f"{lab.root}/volume")
        assert "has step 1 in this container" in teams[0].python(node, resume, code=1)
        assert "into this pod" in teams[0].tierkeep(node, "restore", run, "--to", run, code=1)
        operator.tierkeep(node, "restore", run, "--to", f"{real}-copy")
        until(lambda: "gpt-copy" in operator.tierkeep(node, "status", "--cluster"))
        assert "team-a/trainer" in operator.tierkeep(node, "ls", "--cluster")
        assert "good" in operator.tierkeep(node, "verify", run)
        stop(teams[1].train([node], run, [7], replicas=0))
        assert real in operator.tierkeep(node, "rm", run, code=1)
        operator.tierkeep(node, "rm", real)
        assert operator.json(node, "ls", run)["resume"]["step"] == 7

        stop(teams[1].train([node], f"{run}2", [1], replicas=0))
        ranks = teams[0].train(lab.nodes[1:], f"{run}2", [1], replicas=0)
        until(lambda: list(node.root.glob("disk/team-a/**/gpt2/_roster/sealed-*")))
        stop(ranks)
        assert "holds another run" in operator.tierkeep(
            node, "restore", run, "--to", f"{real}2", code=1
        )
        power_off(lab.nodes[1])
        assert "warning: another tenant may have" in operator.tierkeep(node, "ls", run)
        for words in (["rm", run], ["pin", run, "7"], ["gc", run, "--keep-last=1"]):
            assert "another tenant may have" in operator.tierkeep(node, *words, code=1)
        assert "several runs are named" in operator.tierkeep(node, "ls", f"{run}2", code=1)
