"""`tierkeep run --replicator`: first with imitated files, then with Orbax's real client."""

import contextlib
import os
import re
import shutil
import signal
import sys

import ports
import pytest
from folder_jobs import Wrapper, aside, end, read, start, write
from nodes_job import cluster
from polling import until

FLAG = "--replicator"


@pytest.fixture(autouse=True)
def keep_all_backups(monkeypatch):
    monkeypatch.setenv("TIERKEEP_KEEP_LAST", "99")
    monkeypatch.setenv("TIERKEEP_OBJECT_KEEP_LAST", "99")


@pytest.fixture
def out(tmp_path):
    return tmp_path / "out"


def ask(folder, interval, rank=0, nodes=1):
    text = f"job-name: a\nnode-rank: {rank}\nnodes: {nodes}\nbackup-interval-{interval}"
    write(folder, {"replicator.yaml.tmp": text})
    request = (folder / "replicator.yaml.tmp").rename(folder / "replicator.yaml")
    until(lambda: not request.exists(), "the request is answered")


def commit(folder, step, *files):
    staged = folder / f"{step}.orbax-checkpoint-tmp"
    write(staged, dict.fromkeys(["_CHECKPOINT_METADATA", "state", *files], folder.name))
    staged.rename(folder / str(step))


def steps_in(folder):
    return sorted(int(path.name) for path in folder.iterdir() if path.name.isdigit())


def backups(directory):
    """On disk, agents write `_whole` in place of a seal."""
    seals = [*directory.rglob("CHECKPOINT.json"), *directory.rglob("_whole")]
    return sorted({int(re.search(r"\d+", str(it.relative_to(directory)))[0]) for it in seals})


def wait_for_backup(directory, step):
    def is_there():
        with contextlib.suppress(FileNotFoundError):  # Temporary directories come and go.
            return step in backups(directory)

    until(is_there, f"step {step} is backed up")


@pytest.mark.sample(1)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("tiers", "interval", "due"),
    [
        ("directory", "steps: 10", [4, 12, 20]),
        ("bucket", "steps: 10", [4, 12, 20]),
        ("both", "minutes: 30", [4]),
        ("bucket", "minutes: 1e-09", [4, 8, 12, 16, 20]),
        ("directory", "steps: 0", [4, 8, 12, 16, 20]),
    ],
)
def test_due_steps_and_the_last_one_are_backed_up(run, out, tmp_path, tiers, interval, due):
    flags = [f"--disk={tmp_path}/disk"] if tiers == "both" else []
    (job,) = start(run if tiers == "directory" else f"file://{run}", [out], FLAG, *flags)
    ask(out, interval)
    for step in range(4, 25, 4):
        commit(out, step)
        job.expect(f"as step {step}")
        if step in due:
            wait_for_backup(run, step)
    end(job)
    assert backups(run) == [*due, 24]
    assert steps_in(out) == [24]
    assert ("no valid backup interval" in job.log) == (interval == "steps: 0")


@pytest.mark.slow
def test_a_schedule_in_the_settings_replaces_the_interval(run, out, monkeypatch):
    monkeypatch.setenv("TIERKEEP_DISK_EVERY", "2")
    (job,) = start(run, [out], FLAG)
    ask(out, "minutes: 30")
    commit(out, 1)
    commit(out, 2)
    wait_for_backup(run, 2)
    end(job)


@pytest.mark.slow
def test_a_requested_backup_is_not_skipped_when_steps_pile_up(run, out):
    (job,) = start(run, [out], FLAG)
    ask(out, "minutes: 30")
    commit(out, 1, "more", "files")
    wait_for_backup(run, 1)
    job.process.send_signal(signal.SIGSTOP)
    commit(out, 2, "_BACKUP_REQUESTED")
    for step in range(3, 15):
        commit(out, step)
    job.process.send_signal(signal.SIGCONT)
    end(job)
    assert backups(run) == [1, 2, 14]


def test_only_steps_are_deleted_and_the_handshake_is_not_stored(run, out):
    (job,) = start(run, [out], FLAG)
    ask(out, "steps: 5")
    write(out, {"1/notes": "no step", "log.txt": "log"})
    commit(out, 2)
    commit(out, 3)
    end(job)
    assert steps_in(out) == [1, 3]
    shutil.rmtree(out)
    (job,) = start(run, [out], resumes="3")
    assert {name for name in read(out) if "/" not in name} == {"log.txt"}
    write(out, {"replicator.yaml": "nodes: 1"})
    commit(out, 4)
    end(job)
    assert {3, 4} <= {*steps_in(out)} and "replicator.yaml" in read(out)


def test_another_number_of_processes_fails_that_start_only(run, out):
    (job,) = start(run, [out], FLAG, "--restarts=1")
    ask(out, "steps: 5", nodes=4)
    assert "process 0 of 4, but tierkeep is node 0 of 1" in read(out)["replicator.failed"]
    assert not [*out.glob("*.restore")]
    job.exit(1)
    job.started()
    assert read(out) == {"jax-init-info.txt": "0\n127.0.0.1:8482\n"}
    end(job)


@pytest.mark.system
def test_a_shared_folder_is_refused(run, out):
    flags = (FLAG, "--nodes=2", f"--coordinator=127.0.0.1:{ports.reserve()}")
    for node in [Wrapper(run, out, *flags, f"--node-rank={rank}") for rank in range(2)]:
        assert node.wait() == 2 and "nodes 0 and 1 share --folder" in node.log


@pytest.mark.system
def test_nodes_that_swap_ranks_get_only_their_new_files(run, tmp_path):
    a, b = tmp_path / "a", tmp_path / "b"
    for step, folders in ((2, [a, b]), (4, [b, a])):
        nodes = start(run, folders, FLAG, resumes="2" if step == 4 else "")
        if step == 4:
            assert {*read(a / "2").values()} == {"b"} and aside(a)
        for rank, folder in enumerate(folders):
            ask(folder, "minutes: 30", rank, 2)
        for folder in folders:
            commit(folder, step - 1, f"process_{folder.name}")
            commit(folder, step, f"process_{folder.name}")
        end(*nodes)
        assert backups(run)[-1] == step
    assert not aside(a) and not aside(b)


#: It calls Orbax as MaxText does, and trains one step for each line of its input.
CLIENT = """
import sys
import jax, numpy as np, orbax.checkpoint as ocp
from absl import flags
from etils import epath
from orbax.checkpoint.experimental.emergency.multi_tier_checkpointing import (
    initialization, replicator_checkpoint_manager as replicator,
)
folder = epath.Path(flags.FLAGS(sys.argv)[1])
initialization.initialize_multi_tier_checkpointing(
    folder, backup_interval_steps=4, run_name="gpt", num_slices=1
)
mesh = jax.sharding.Mesh(np.array(jax.devices()), ("x",))
sharding = jax.NamedSharding(mesh, jax.P("x"))
manager = replicator.ReplicatorCheckpointManager(folder, global_mesh=mesh)
initial = np.arange(6, dtype=np.int32)
state = {"w": jax.make_array_from_callback((6,), sharding, lambda index: initial[index])}
step = manager.latest_step() or 0
if step:
    args = ocp.args.PyTreeRestore(state, ocp.checkpoint_utils.construct_restore_args(state))
    state = manager.restore(step, args=ocp.args.Composite(state=args)).state
print(f"resumed {step} with {state['w'].addressable_data(0).tolist()}", flush=True)
while (line := input()) != "0":
    step += 1
    state = {"w": state["w"] * 2 + 1}
    args = ocp.args.Composite(state=ocp.args.PyTreeSave(state))
    manager.save(step, args=args, backup=line == "backup")
manager.close()
"""


def start_client(nodes, run, resumes):
    """Slurm's variables give JAX the number of processes."""
    lab = nodes[0].lab
    out = lab.here / "ram/out"
    common = {
        "SLURM_JOB_ID": "1",
        "SLURM_STEP_NODELIST": "unused",
        "SLURM_NTASKS": "3",
        "SLURM_STEP_NUM_TASKS": "3",
        "SLURM_LOCALID": "0",
        "MASTER_ADDR": nodes[0].name,
        "JAX_PLATFORMS": "cpu",
        "JAX_NUM_CPU_DEVICES": "1",
        "TIERKEEP_STATE_DIR": str(lab.root / "home"),
        "command": (sys.executable, "-c", CLIENT, str(out)),
    }
    jobs = [
        Wrapper(run, out, FLAG, before=node.command(), SLURM_PROCID=str(rank), **common)
        for rank, node in enumerate(nodes)
    ]
    weights = [(first + 1) * 2**resumes - 1 for first in range(6)]
    for rank, job in enumerate(jobs):
        assert f"resumed {resumes} with {weights[2 * rank : 2 * rank + 2]}" in job.expect(" with [")
    return jobs


def train(jobs, step, line="step"):
    for job in jobs:
        print(line, file=job.process.stdin, flush=True)
    for job in jobs:
        job.expect(f"as step {step}")


def crash(lab, jobs, replaced):
    """No process gets the time to back up its newest step."""
    for node in lab.nodes:
        for pid in node.pids():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGSTOP)
    for node in lab.nodes:
        node.kill_all()
    for job in jobs:
        job.kill()
    for node in replaced:
        node.replace()


def has_replicas(node, step):
    mark = f"on-peers-{step:020}-*"
    return node.run("find", "/dev/shm", "-ignore_readdir_race", "-name", mark) != ""


@pytest.mark.long
@pytest.mark.parametrize("scheme", ["file://", ""], ids=["bucket", "directory"])
def test_orbax_resumes_after_a_replaced_node_and_a_lost_cluster(scheme):
    with cluster(3) as lab:
        a, b, c = lab.nodes
        stored = lab.root / "gpt"
        run = f"{scheme}{stored}"
        jobs = start_client([a, b, c], run, resumes=0)
        train(jobs, 1)
        wait_for_backup(stored, 1)
        train(jobs, 2)
        until(lambda: has_replicas(b, 2), "step 2 has its replicas")
        crash(lab, jobs, replaced=[a])
        assert backups(stored) == [1]

        jobs = start_client([b, a, c], run, resumes=2)
        wait_for_backup(stored, 2)
        train(jobs, 3)
        train(jobs, 4)
        wait_for_backup(stored, 4)
        train(jobs, 5, "backup")
        train(jobs, 6)
        wait_for_backup(stored, 5)
        crash(lab, jobs, replaced=lab.nodes)

        jobs = start_client([a, b, c], run, resumes=5)
        train(jobs, 6)
        train(jobs, 7)
        end(*jobs)
        assert backups(stored) == [1, 2, 4, 5, 7]
        for node in lab.nodes:
            assert node.run("ls", f"{lab.here}/ram/out").split() == ["7", "jax-init-info.txt"]
