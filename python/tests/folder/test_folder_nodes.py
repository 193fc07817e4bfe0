"""`tierkeep run` on several nodes."""

import contextlib
import ctypes
import shutil
import signal

import ports
import pytest
from folder_jobs import (
    DONE,
    Wrapper,
    aside,
    end,
    read,
    saved_steps,
    start,
    start_in_lab,
    step,
    tierkeep,
    write,
)
from nodes_job import assert_nothing_is_left, cluster

pytestmark = pytest.mark.system


@pytest.fixture
def folders(tmp_path):
    return [tmp_path / "a", tmp_path / "b"]


def test_a_step_needs_all_nodes_and_each_gets_its_own_files_under_a_new_rank(run, folders):
    a, b = folders
    first, second = start(run, folders, *DONE)
    write(a, step(1))
    first.expect("node 1 has no part of it")
    write(a, step(2, a="a", own="0"))
    write(b, {"step-2/b": "b"})
    first.expect("node 1 has not marked it")
    write(b, step(2, own="1"))
    write(a, step(3, a="a", own="0"))
    end(first, second, is_saved=False)
    assert saved_steps(run) == [2]
    end(*start(run, [b, a], *DONE, resumes="step-2"))
    assert read(b) == step(2, a="a", b="b", own="0")
    assert read(a) == step(1) | step(2, a="a", b="b", own="1")
    tierkeep("restore", run, "--to", copy := a.with_name("copy"))
    assert read(copy / "node-1") == step(2, b="b", own="1")
    assert "resume on 2 nodes" in tierkeep("run", run, "--folder", b, *DONE, "--", "true", code=1)


def test_unsaved_steps_are_adopted_only_from_the_folders_of_one_start(run, folders):
    a, b = folders
    write(a, step(1, a="a"))
    write(b, step(1, b="b"))
    end(*start(run, folders, *DONE, resumes="step-1"))
    assert read(a) == read(b) == step(1, a="a", b="b")
    end(*start(run, [a, a.with_name("spare")], *DONE, resumes="step-1"))
    write(a, step(2, a="second start"))
    write(b, step(2, b="first start"))
    end(*start(run, folders, *DONE, resumes="step-1"))
    assert aside(b) == step(2, b="first start")


def test_an_overwritten_folder_does_not_keep_old_files_of_other_nodes(run, folders):
    a, b = folders
    for version in "12":
        flags = ("--steps=state", "--done=DONE", "--one-marker")
        nodes = start(run, folders, *flags, resumes="state" * (version == "2"))
        write(b, {"state/b": version})
        write(a, {"state/a": version, "state/DONE": version})
        end(*nodes)
    end(*start(run, folders, *flags, resumes="state"))
    assert read(a) == read(b) == {"state/a": "2", "state/b": "2", "state/DONE": "2"}


def test_nodes_that_share_the_folder_store_each_file_once(run, folders):
    out = folders[0]
    nodes = start(run, [out, out], *DONE)
    write(out, files := step(1, a="a" * 2**20, b="b" * 2**20))
    end(*nodes)
    assert [file.stat().st_size >> 20 for file in run.rglob("*.safetensors")] == [1, 1]
    for count in (3, 1):
        shutil.rmtree(out)
        end(*start(run, [out] * count, *DONE, resumes="step-1"))
        assert read(out) == files


def test_a_failure_on_one_node_restarts_all_with_the_step_of_the_only_writer(run, folders):
    nodes = start(run, folders, *DONE, "--one-writer", "--restarts=1")
    write(folders[0], step(1))
    nodes[1].exit(9)
    assert [node.started() for node in nodes] == ["step-1"] * 2
    assert read(folders[1]) == step(1)
    end(*nodes, code=9)


def test_each_node_gets_back_its_logs_and_its_part_of_the_best_step(run, folders):
    nodes, state = start(run, folders), '{"best_model_checkpoint": "checkpoint-1"}'
    for name in ("checkpoint-1", "checkpoint-2"):
        for rank, folder in enumerate(folders):
            write(folder, {f"{name}/{rank}": name, "log.txt": f"node {rank}"})
        write(folders[0], {f"{name}/trainer_state.json": state})
    end(*nodes)
    expected = [read(folder) for folder in folders]
    for folder in folders:
        shutil.rmtree(folder)
    end(*start(run, folders, resumes="checkpoint-2"))
    for folder, files in zip(folders, expected, strict=True):
        assert read(folder).items() >= files.items()


def test_own_files_leaves_out_other_nodes_except_the_first(run, folders):
    nodes = start(run, folders, *DONE, "--one-marker")
    write(folders[1], {"step-1/b": "b"})
    write(folders[0], step(1, a="a"))
    end(*nodes)
    end(*start(run, folders, *DONE, "--own-files", resumes="step-1"))
    assert [*map(read, folders)] == [step(1, a="a"), step(1, a="a", b="b")]


def test_training_continues_on_all_nodes_if_one_wrapper_is_killed(run, folders):
    first, second = start(run, folders, *DONE)
    second.process.kill()
    first.expect("New steps are NOT saved")
    end(first, code=7)
    second.exit(0)  # Raises if its command has ended.
    assert second.wait() == -signal.SIGKILL


def test_a_missing_node_is_named_before_the_command_starts(run, folders):
    job = ["--nodes=2", "--node-rank=0", f"--coordinator=127.0.0.1:{ports.reserve()}"]
    alone = Wrapper(run, folders[0], *job, "--join-timeout=0s")
    assert alone.wait() == 1 and "node 1 did not come" in alone.log


@pytest.mark.sample(1)
@pytest.mark.parametrize("change", ["rewritten", "deleted"])
def test_a_step_that_changes_after_it_was_listed_is_not_published(run, folders, agent, change):
    nodes = start(run, folders, *DONE, "--one-marker")
    agent.process.send_signal(signal.SIGSTOP)  # The nodes wait for a slot, after their listing.
    write(folders[1], {"step-1/weights": "weights 1"})
    nodes[0].expect("it has no DONE")
    with opened(folders[1] / "step-1/b.pt"):
        write(folders[0], {"step-1/weights": "weights 1", "DONE": ""})
        (folders[0] / "DONE").rename(folders[0] / "step-1/DONE")
    if change == "deleted":
        (folders[1] / "step-1/weights").unlink()
    else:
        write(folders[1], {"step-1/weights": "WEIGHTS 1"})
    agent.process.send_signal(signal.SIGCONT)
    nodes[0].expect("it changed while it was being read")
    assert saved_steps(run) == []
    write(folders[1], {"step-1/weights": "weights 1"})
    write(folders[0], step(1))
    end(*nodes)
    assert saved_steps(run) == [1]


@contextlib.contextmanager
def opened(path):
    """Creates a file, and at the end waits until somebody has checked its format."""
    write(path.parent, {path.name: "content"})
    libc, in_access = ctypes.CDLL(None), 1
    with open(libc.inotify_init(), "rb", buffering=0) as events:
        assert libc.inotify_add_watch(events.fileno(), bytes(path), in_access) > 0
        yield
        events.read(4096)


@pytest.mark.parametrize("agents", ["own", pytest.param("installed", marks=pytest.mark.long)])
def test_a_replaced_node_gets_its_files_from_the_other_node(agents):
    with cluster(2) as lab:
        a, b = lab.nodes
        variables = {"TIERKEEP_AGENT": a.socket} if agents == "installed" else {}
        if variables:
            lab.start_agents()
        nodes = start_in_lab([a, b], f"{lab.here}/disk/gpt", **variables)
        write(b.root / "disk/out", {"step-1/__1_0.distcp": "1"})
        write(a.root / "disk/out", {"step-1/__0_0.distcp": "0", "step-1/.metadata": "m"})
        files = read(a.root / "disk/out") | read(b.root / "disk/out")
        end(*nodes, code=1)
        a.kill_all()
        a.replace()
        if variables:
            a.start_agent()
            lab.gathered(lab.nodes)
        end(*start_in_lab([b, a], f"{lab.here}/disk/gpt", resumes="step-1", **variables))
        assert read(a.root / "disk/out") == read(b.root / "disk/out") == files
        if not variables:
            assert_nothing_is_left(lab.nodes)
