"""Jobs of Megatron-LM whose flags change between starts. Needs build/tools/megatron.

The independent answer is the loss of each step in a job that ran without tierkeep.
"""

import functools
import os
import re
import shutil
import signal
import subprocess

import ports
import pytest
from agents import COMMAND
from megatron_starts import Starts

import tierkeep
from tierkeep._tierkeep import Reader

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory):
    start = Starts(tmp_path_factory.mktemp("undisturbed"))
    result = start(launcher=None)
    assert result.code == 0 and len(set(result.losses.values())) == 24, result.log
    return start.folder, result.losses


@pytest.fixture
def start(tmp_path):
    return Starts(tmp_path)


@pytest.fixture
def assert_continues(undisturbed):
    def check(result, after, last=24):
        expected = {step: undisturbed[1][step] for step in range(after + 1, last + 1)}
        assert result.losses == expected, result.log

    return check


@pytest.mark.parametrize(
    "flags",
    [
        "--without=--save --without=--load",
        "--no-save-optim --no-save-rng --no-load-optim --no-load-rng",
        "--dist-ckpt-optim-fully-reshardable",
        "--ckpt-format torch",
        "--non-persistent-ckpt-type global --non-persistent-save-interval 4",
    ],
)
def test_job_resumes_exactly_whatever_its_own_checkpoints_are(start, assert_continues, flags):
    assert_continues(start(flags, at=13), 0, 13)
    result = start(flags)
    assert_continues(result, 13)
    assert result.code == 0 and "WARNING:tierkeep" not in result.log, result.log
    assert tierkeep.latest_step(start.run) == 24


@pytest.mark.parametrize("flags", ["", "--without=--bf16", "--without=--use-distributed-optimizer"])
def test_weights_that_two_ranks_hold_are_stored_once_and_restored_on_both(start, flags):
    flags += " --train-iters 8"
    expected = start(f"{flags} --save plain", launcher=None, ranks=2).losses
    start(f"{flags} --without=--save --exit-interval 5", ranks=2)
    result = start(f"{flags} --without=--save", ranks=2)
    assert result.losses == {step: expected[step] for step in (6, 7, 8)}, result.log
    shard = Reader(str(start.run), None, {}).choose_for(0, 8)
    assert 1 in shard.elsewhere.values()


def test_newer_step_of_megatron_wins(start, assert_continues):
    start(at=13, every=7)
    assert_continues(start(at=11, every=7), 10, 11)
    flags = "--non-persistent-ckpt-type global --non-persistent-save-interval 4"
    start(flags, at=17, every=7)
    assert_continues(start(flags), 16)


def test_complete_step_wins_over_one_without_an_optimizer(start, assert_continues):
    flags = "--no-save-optim --no-load-optim"
    start(flags, at=13, every=7)
    assert list(start(flags, at=21, launcher=None).losses)[-1] == 21
    assert_continues(start(flags, every=7), 10)


def test_saves_to_ram_do_not_count_for_the_time_limit_of_native_saves(start):
    patch = """
from megatron.training import ft_integration
ft_integration._maybe_update_timeouts = lambda *_, **__: print("LIMIT UPDATED")
"""
    result = start("--exit-interval 12", patch=patch)
    expected = start("--exit-interval 12 --save plain --load plain", patch=patch, launcher=None)
    assert result.log.count("LIMIT UPDATED") == expected.log.count("LIMIT UPDATED") >= 2


#: As in Megatron's multimodal examples, the script reads the file that Megatron has written.
EXTERNAL_LOADER = """
import torch
from megatron.training import checkpointing, get_args, get_train_state

class Loader:
    position = 0
    def __iter__(self): return self
    def save_state(self): return {"position": self.position}
    def __next__(self):
        self.position += 1 + rank
        return torch.stack([megatron_job.Tokens()[2 * self.position + row] for row in (0, 1)])

def data(*_, **__):
    args, loader = get_args(), Loader()
    args.dataloader_save = "loader"
    name = f"train_dataloader_dprank{rank:03d}.pt"
    path = checkpointing.get_checkpoint_name("loader", get_train_state().iteration, basename=name)
    if args.load is not None and os.path.exists(path):
        loader.position = torch.load(path)["dataloader_state_dict"]["position"]
    return loader, None, None

rank, megatron_job.data = int(os.environ["RANK"]), data
"""


@pytest.mark.parametrize(("flags", "ranks"), [("", 2), ("--without=--load", 1)])
def test_external_loader_resumes_from_the_run_and_leaves_only_native_files(start, flags, ranks):
    flags += " --train-iters 8 --save-interval 4 --dataloader-type external"
    job = functools.partial(start, patch=EXTERNAL_LOADER, ranks=ranks)
    expected = job(f"{flags} --save plain", launcher=None).losses
    shutil.rmtree(start.folder / "loader")
    killed = job(flags, at=2)
    assert not (start.folder / "loader").exists(), killed.log
    native = job(f"{flags} --exit-interval 4")
    resumed = job(flags)
    assert (min(native.losses), min(resumed.losses)) == (3, 5), resumed.log
    assert killed.losses | native.losses | resumed.losses == expected, resumed.log
    assert sorted(os.listdir(start.folder / "loader")) == ["iter_0000004", "iter_0000008"]


#: Does what Megatron's in-process restart does after a failure, and gives the ranks new numbers.
RESTART = """
import megatron_on_cpus, torch
from megatron.training import inprocess_restart, training

def fail(*args, **kwargs):
    if megatron_job.get_train_state().iteration == 5:
        raise ZeroDivisionError
    return forward(*args, **kwargs)

forward, initialize, flags = megatron_job.forward, training.initialize_megatron, sys.argv[1:]
megatron_job.forward = fail
sys.stdout = open(os.devnull, "w")  # The second process would fill its pipe once it is rank 0.
try:
    megatron_job.main(list(flags))
except ZeroDivisionError:
    torch.distributed.destroy_process_group()
    inprocess_restart.destroy_state()
os.environ.update(RANK=str(int(os.environ["RANK"]) ^ {swaps}), MASTER_PORT="{port}")
megatron_job.forward, training.initialize_megatron, sys.argv[1:] = forward, initialize, flags
megatron_on_cpus._replace_devices = megatron_on_cpus._repair_adam = lambda: None
"""


@pytest.mark.parametrize("swaps", [0, 1])
def test_restart_within_the_processes_keeps_its_steps_under_new_rank_numbers(start, swaps):
    flags = "--train-iters 8 --save-interval 4"
    expected = start(f"{flags} --save plain", launcher=None, ranks=2).losses
    result = start(flags, ranks=2, patch=RESTART.format(swaps=swaps, port=ports.reserve()))
    assert (result.code, result.losses) == (0, expected), result.log
    assert "Megatron-LM: resuming from step 5" in result.log, result.log
    assert "WARNING:tierkeep" not in result.log and tierkeep.latest_step(start.run) == 8, result.log


def test_requested_step_wins_and_the_run_continues_from_it(start, assert_continues, monkeypatch):
    monkeypatch.setenv("TIERKEEP_KEEP_EVERY", "7")
    start(at=23)
    assert_continues(start("--ckpt-step 14", at=16), 14, 16)  # Only tierkeep has it.
    assert_continues(start("--ckpt-step 10", at=12), 10, 12)
    assert_continues(start(), 12)


def test_megatron_alone_continues_after_a_rollback(start, assert_continues, monkeypatch):
    monkeypatch.setenv("TIERKEEP_KEEP_EVERY", "7")
    start(at=23)
    assert_continues(start(launcher=["--rollback-to", "14"], at=16), 14, 16)
    assert_continues(start(launcher=None), 10)


def test_fine_tuning_resumes_until_it_gets_other_first_weights(start, undisturbed):
    flags = f"--finetune --load {undisturbed[0]}/out --no-load-optim --no-load-rng"
    expected = start(f"{flags} --save plain", launcher=None).losses
    start(flags, at=5)
    resumed = start(flags, at=8)
    assert resumed.losses == {step: expected[step] for step in (6, 7, 8)}, resumed.log
    other = start(f"{flags} --ckpt-step 10", at=3)
    assert list(other.losses) == [1, 2, 3] and other.losses[1] != expected[1], other.log
    assert list(start(f"{flags} --ckpt-step 10", at=5).losses) == [4, 5]


@pytest.mark.parametrize(
    ("flags", "ranks"), [("", 2), ("--overlap-grad-reduce --ddp-bucket-size 100000", 1)]
)
def test_job_with_other_shards_loses_steps_only_on_request(start, flags, ranks):
    reshardable = "--dist-ckpt-optim-fully-reshardable"
    changed = f"{reshardable} {flags} --exit-interval 12"
    start(reshardable, at=13)
    refused = start(changed, ranks=ranks)
    assert refused.code != 0 and not refused.losses, refused.log
    assert "the earlier job with --ckpt-convert-format" in refused.log
    result = start(changed, ranks=ranks, launcher=["--accept-older"])
    assert (result.code, list(result.losses)) == (0, [11, 12]), result.log
    assert result.log.count("so it will resume from Megatron's own step 10") == 1
    back = start(f"{reshardable} --exit-interval 14")  # Megatron has step 12 too.
    assert (back.code, list(back.losses)) == (0, [13, 14]), back.log


def test_job_with_other_shards_resumes_from_the_converted_step(start):
    reshardable = "--dist-ckpt-optim-fully-reshardable"
    start(reshardable, at=3)
    start(f"{reshardable} --ckpt-convert-format torch_dist --ckpt-convert-save to")
    changed = f"{reshardable} --overlap-grad-reduce --ddp-bucket-size 100000 --load to/torch_dist"
    assert list(start(changed, at=5).losses) == [4, 5]
    assert list(start(changed, at=7).losses) == [6, 7]


def test_any_step_can_be_written_in_the_format_of_megatron(start, assert_continues):
    start(at=13)
    export = [COMMAND, "export", start.run, "--state", "--format", "native", "--to", "exported/"]
    refusal = subprocess.run(export, cwd=start.folder, capture_output=True, text=True).stderr
    advice = re.search(r"the job under tierkeep with (.*) FOLDER", refusal)
    assert advice, refusal
    export = [COMMAND, "export", start.run, "--to", "weights.pt"]
    warning = subprocess.run(export, cwd=start.folder, capture_output=True, text=True).stderr
    assert advice[0] in warning
    result = start(f"{advice[1]} converted")
    assert (result.code, result.losses) == (0, {}), result.log
    assert_continues(start("--load converted/torch_dist --save other", launcher=None), 13)
    assert_continues(start(), 13)


def test_job_that_handles_sigterm_itself_does_not_look_finished(start, assert_continues):
    result = start("--exit-signal-handler", at=12, number=signal.SIGTERM, every=100)
    assert result.code == 143, result.log
    assert tierkeep.latest_step(start.run) == 13
    assert (start.folder / "out/iter_0000013/train_state.pt").exists()
    shutil.rmtree(start.folder / "out")
    assert_continues(start("--exit-signal-handler"), 13)


def test_job_that_is_killed_in_its_last_native_save_repeats_it(start, assert_continues):
    patch = """
from megatron.training import training
save = training.save_checkpoint
def save_or_die(iteration, *args, **kwargs):
    if iteration == 24 and not kwargs["non_persistent_ckpt"]:
        signal.raise_signal(signal.SIGKILL)
    save(iteration, *args, **kwargs)
training.save_checkpoint = save_or_die
"""
    assert start(patch=patch).code != 0
    assert_continues(start(), 23)
    assert (start.folder / "out/iter_0000024/train_state.pt").exists()


@pytest.mark.parametrize(
    ("patch", "message"),
    [
        (
            "from megatron.training import checkpointing; del checkpointing._load_base_checkpoint",
            "this release of Megatron-LM, which has no function checkpointing._load_base",
        ),
        (
            "from megatron.core.optimizer_param_scheduler import OptimizerParamScheduler as S\n"
            "S.state_dict = lambda _: {'command': os.system}",
            "cannot read without running their code (posix.system)",
        ),
    ],
)
def test_job_that_could_not_be_resumed_fails_at_once(start, patch, message):
    result = start(patch=patch)
    assert result.code == 1 and message in result.log, result.log
    assert len(result.losses) <= 1
