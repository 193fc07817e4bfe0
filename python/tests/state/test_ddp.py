"""Under DDP each node stores identical tensors once, and everything else resumes per rank."""

from __future__ import annotations

import json
import textwrap

import pytest
from ddp_job import TRAITS, copies
from processes import ended, start
from seeds import SEED

HEAD = """
import contextlib, os, pathlib, sys, torch, torch.distributed as dist, tierkeep
from ddp_job import Job, compare_with_undisturbed, copies
from polling import until_idle
from same import fingerprint
from tierkeep._run import _store_once
_store_once._WAIT_SECONDS = 100  # The machine may be busy.
torch.set_num_threads(1)
run, rank = pathlib.Path(sys.argv[1]), int(os.environ["RANK"])
dist.init_process_group("gloo")
"""
TAIL = """
dist.barrier()
sys.stdout.flush()
os._exit(0)
"""


def on_ranks(world, script, run):
    """Returns the last line that rank 0 has printed."""
    processes = start(world, HEAD + textwrap.dedent(script) + TAIL, run)
    results = [ended(process, 600) for process in processes]
    assert not any(code for code, _, _ in results), "\n".join(err for _, _, err in results)
    return results[0][1].strip().rpartition("\n")[2]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("world", "seeds"),
    [
        (2, [TRAITS.index(trait) for trait in ("buffers", "one_bit", "aliases")]),
        pytest.param(4, range(32 * SEED, 32 * SEED + 32), marks=pytest.mark.long),
    ],
)
def test_generated_jobs_resume_like_the_undisturbed_run(run, world, seeds):
    on_ranks(world, f"for seed in {seeds}: compare_with_undisturbed(run / str(seed), seed)", run)


@pytest.mark.long
def test_four_ranks_use_the_memory_and_disk_of_one(run):
    script = """
        def size(folder):
            files = [os.path.join(at, name) for at, _, names in os.walk(folder) for name in names]
            sizes = {}
            for file in files:
                with contextlib.suppress(FileNotFoundError):
                    facts = os.lstat(file)
                    sizes[facts.st_ino] = facts.st_size
            return sum(sizes.values())

        job, peak = Job(width=400), 0
        with tierkeep.Checkpointer(run, slots=2) as ckpt:
            ckpt.restore(job.state)
            for step in (1, 2):
                job.train(step)
                ckpt.save(step, job.state).wait("disk")
                until_idle(ckpt)
                peak = max(peak, size(ckpt.settings["ram_dir"]))
                dist.barrier()
        print([peak, size(run)])
    """
    one, four = (json.loads(on_ranks(world, script, run / str(world))) for world in (1, 4))
    print(f"bytes of memory and disk: {one} on one rank, {four} on four")
    assert four[0] <= 1.2 * one[0]
    assert four[1] <= 1.2 * one[1]


@pytest.mark.slow
def test_ranks_that_save_in_turns_store_their_own_copies(run):
    script = """
        job = Job()
        with tierkeep.Checkpointer(run, keep_last=9) as ckpt:
            ckpt.restore(job.state)
            for step, order in enumerate([(0, 1), None, (1, 0), (0, 1), (0, 1)], 1):
                job.train(step)
                _store_once._WAIT_SECONDS = 0.01 if step in (1, 3, 4) else 10_000
                for turn in order or [rank]:
                    if turn == rank:
                        save = ckpt.save(step, job.state)
                    dist.barrier()
                if rank == 0:
                    ckpt.save(step, job.state)
                save.wait("disk")
    """
    on_ranks(2, script, run)
    assert [copies(run, step) for step in range(1, 6)] == [2, 1, 2, 2, 2]


@pytest.mark.slow
def test_loop_stores_one_copy_after_rank_0_has_evaluated_alone(run):
    script = """
        import time
        job = Job()
        _store_once._WAIT_SECONDS = 0.01 if rank else 100
        with tierkeep.Checkpointer(run) as ckpt:
            for step in ckpt.loop(job.state, 1):
                job.train(step)
                time.sleep(0 if rank else 1)
    """
    on_ranks(2, script, run)
    assert copies(run, 1) == 1


@pytest.mark.slow
def test_overlapped_saves_store_one_copy(run):
    script = """
        job, seen = Job(), {}
        with tierkeep.Checkpointer(run, capture="overlap", keep_last=9) as ckpt:
            for step in ckpt.loop(job.state, 4):
                job.train(step)
                ckpt.wait_all("disk")
                seen[step] = fingerprint(job.state)
            assert ckpt._saver.guarded.live()
        dist.barrier()
        for step in seen:
            restored = Job()
            tierkeep.Checkpointer(run).restore(restored.state, step=step, read_only=True)
            assert fingerprint(restored.state) == seen[step]
    """
    on_ranks(2, script, run)
    assert [copies(run, step) for step in range(1, 5)] == [1] * 4


@pytest.mark.slow
def test_job_fails_if_a_rank_has_left_out_a_save_but_not_if_it_is_late(run):
    script = """
        import pytest
        from tierkeep._run import _all_save
        job = Job()
        _store_once._WAIT_SECONDS = 0.01
        with tierkeep.Checkpointer(run, slots=4) as ckpt:
            ckpt.restore(job.state)
            job.train(1)
            _all_save._WRITE_SECONDS = 0
            store = dist.distributed_c10d._get_default_store()
            if rank == 1:
                store.wait(["saved"])
            ckpt.save(1, job.state), ckpt.save(2, job.state)
            store.set("saved", "yes"), store.get("saved")
            job.train(3)
            if rank == 0:
                ckpt.save(3, job.state)
            job.train(4)
            if rank == 0:
                with pytest.raises(tierkeep.InvalidError, match=r"step 3, but rank 1 .*ranks="):
                    ckpt.save(4, job.state)
            dist.barrier()
            os._exit(0)
    """
    on_ranks(2, script, run)


@pytest.mark.slow
def test_loop_stops_on_all_ranks_at_the_step_after_one_was_signalled(run):
    script = """
        import signal
        from tierkeep._run import _stop_line
        _stop_line._SECONDS_MAX = 1e-9  # All steps count as slow.
        job, ckpt = Job(), tierkeep.Checkpointer(run, every=1000)
        with contextlib.suppress(SystemExit):
            for step in ckpt.loop(job.state, 1000):
                if step == 20 and rank == 1:
                    signal.raise_signal(signal.SIGTERM)
                job.train(step)
        dist.barrier()
        print(*(int(seal.parts[-3]) for seal in run.glob("*/*/CHECKPOINT.json")))
    """
    assert max(map(int, on_ranks(2, script, run).split())) in (20, 21)


@pytest.mark.slow
def test_no_rank_waits_for_one_that_has_stopped_comparing(run):
    script = """
        import tierkeep._cluster.ranks.group as waits
        until = waits.until

        def never_in_vain(is_so, seconds, *pauses):
            assert until(is_so, min(seconds, 20)) or seconds < 20
            return is_so()

        job = Job()
        for alone in (0, 1):
            with tierkeep.Checkpointer(run / str(alone), slots=4) as ckpt:
                ckpt.restore(job.state)
                _store_once._WAIT_SECONDS = 0.01 if rank == alone else 100
                waits.until = never_in_vain
                job.train(1)
                for step in (1, 2, 3):
                    if rank == alone or step == 3:
                        ckpt.save(step, job.state)
                waits.until = until
                dist.barrier()
    """
    on_ranks(2, script, run)
    assert [copies(run / alone, 3) for alone in "01"] == [2, 2]


@pytest.mark.long
def test_nodes_without_replicas_resume_from_their_own_ram(run):
    head = """
        job = Job()
        ram = f"{os.environ['TIERKEEP_RAM_DIR']}/node-{rank // 2}"
        ckpt = tierkeep.Checkpointer(run, ram_dir=ram, disk_every=2)
        found = ckpt.restore(job.state)
    """
    killed = """
        for step, tier in ((2, "disk"), (3, "ram")):
            job.train(step)
            ckpt.save(step, job.state).wait(tier)
        (run.parent / str(rank)).write_text(repr(fingerprint(job.state)))
    """
    resumed = """
        assert (found.step, found.tier) == (3, "ram"), (found.step, found.tier)
        assert (run.parent / str(rank)).read_text() == repr(fingerprint(job.state))
    """
    on_ranks(5, head + killed, run)
    assert (copies(run, 2), copies(run, 3)) == (3, 0)
    on_ranks(5, head + resumed, run)


@pytest.mark.long
def test_other_ranks_and_readers_get_the_tensors(run):
    saved = """
        job = Job()
        with tierkeep.Checkpointer(run) as ckpt:
            ckpt.restore(job.state)
            job.train(1)
            ckpt.save(1, job.state)
        if rank == 0:
            trees = {name: job.state[name].state_dict() for name in ("model", "optim")}
            torch.save(trees, run.parent / "expected")
    """
    resumed = """
        expected = fingerprint(torch.load(run.parent / "expected"))
        for path, origin in ((run, None), (f"{run}-{dist.get_world_size()}", run)):
            job = Job()
            with tierkeep.Checkpointer(path, init_from=origin) as ckpt:
                ckpt.restore(job.state)
            assert fingerprint(job.net.state_dict()) == expected["model"]
            assert origin or fingerprint(job.state["optim"].state_dict()) == expected["optim"]
    """
    read = """
        import subprocess, safetensors.torch, tierkeep.fsspec, torch.distributed.checkpoint as dcp
        expected = fingerprint(torch.load(run.parent / "expected")["model"])
        for of_rank in (None, 0, 1):
            assert fingerprint(tierkeep.load(run, rank=of_rank)["model"]) == expected
        weights = Job().net.state_dict()
        dcp.load({"model": weights}, storage_reader=tierkeep.torch.StorageReader(run / "step-1"))
        assert fingerprint(weights) == expected
        files = tierkeep.fsspec.FileSystem()
        for file in files.ls(f"{run}/step-1", detail=False):
            tensors = safetensors.torch.load(files.cat_file(file))
            assert fingerprint(tensors["model/1.weight"]) == expected["1.weight"]
        out = run.parent / "export"
        command = pathlib.Path(sys.executable).with_name("tierkeep")
        subprocess.run([command, "export", run, "--to", f"{out}/"], check=True)
        tensors = safetensors.torch.load_file(out / "model.safetensors")
        assert fingerprint(tensors["1.weight"]) == expected["1.weight"]
    """
    on_ranks(2, saved, run)
    assert copies(run, 1) == 1
    for world in (1, 2, 3):
        on_ranks(world, resumed, run)
    on_ranks(1, read, run)


@pytest.mark.long
@pytest.mark.tmpfs
def test_tensors_on_devices_are_compared_and_stored_once(run):
    script = """
        from repository import TESTS
        sys.path.append(str(TESTS))
        from fake_cuda import simulated
        job = Job()
        with simulated(2) as cuda:
            same, own = (torch.zeros(9000, device=rank) for _ in range(2))
            state = {**job.state, "same": same, "own": own}
            with tierkeep.Checkpointer(run) as ckpt:
                ckpt.restore(state)
                for step in (1, 2):
                    same.add_(1)
                    own[77:78].add_(rank * (step - 1))
                    ckpt.save(step, state).wait("disk")
            expected = fingerprint([same, own])
            same.zero_(), own.zero_()
            with tierkeep.Checkpointer(run) as ckpt:
                ckpt.restore(state)
            assert fingerprint([same, own]) == expected and cuda.contexts == {rank}
    """
    on_ranks(2, script, run)
    assert [copies(run, step, name) for step in (1, 2) for name in ("same", "own")] == [1, 1, 1, 2]


@pytest.mark.long
def test_final_save_after_a_stop_does_not_finish_the_job(run):
    script = """
        import signal
        job = Job()
        with tierkeep.Checkpointer(run) as ckpt:
            ckpt.restore(job.state)
            for step in range(1, 1000):
                job.train(step)
                ckpt.step(step, job.state)
                if ckpt.stop_requested():
                    break
                if step == 1:
                    signal.raise_signal(signal.SIGTERM)
            ckpt.save(5000, job.state)
        assert tierkeep.latest_step(run) == step and copies(run, step) == 1
    """
    on_ranks(2, script, run)


@pytest.mark.slow
def test_plain_dict_is_stored_once_and_read_as_if_each_rank_had_stored_it(run):
    script = """
        import subprocess
        places = {None: run / "once", False: run / "each"}
        for replicated, path in places.items():
            job = Job(["plain", "buffers"])
            with tierkeep.Checkpointer(path, replicated=replicated) as ckpt:
                for step in ckpt.loop(job.state, 2):
                    job.train(step)
            dist.barrier()
            restored = Job(["plain", "buffers"])
            with tierkeep.Checkpointer(path) as ckpt:
                ckpt.restore(restored.state)
            assert fingerprint(restored.state) == fingerprint(job.state)
        trees = [tierkeep.load(path, rank=rank) for path in places.values()]
        for name in ("model", "optim"):
            assert fingerprint(trees[0][name]) == fingerprint(trees[1][name])
        if rank == 0:
            command = pathlib.Path(sys.executable).with_name("tierkeep")
            for path in places.values():
                subprocess.run([command, "export", path, "--to", f"{path}.pt"], check=True)
            once, each = (fingerprint(torch.load(f"{path}.pt")) for path in places.values())
            assert once == each
    """
    on_ranks(2, script, run)
    name = "model/module.1.weight"
    assert [copies(run / path, 2, name) for path in ("once", "each")] == [1, 2]
