"""A run that another tool has checkpointed continues with the same losses."""

from __future__ import annotations

import dataclasses

import pytest
import torch
import torch.distributed.checkpoint as dcp
import transformers
from processes import ended, start
from same import fingerprint
from test_init_libraries import lora, mixtral
from torch import nn
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_state_dict

import tierkeep
from tierkeep._job import storage
from tierkeep.torch import StorageReader, StorageWriter, training_state
from tierkeep.transformers import CheckpointCallback

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is")


class Job:
    def __init__(self, seed, steps=0):
        torch.manual_seed(seed)
        self.model = nn.Sequential(
            nn.Linear(3, 3), nn.BatchNorm1d(3), nn.Dropout(), nn.Linear(3, 3)
        )
        self.model[3].weight = self.model[0].weight
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=0.1)
        self.scheduler = torch.optim.lr_scheduler.MultiStepLR(self.optimizer, [2, 4])
        self.train(steps)

    def train(self, steps):
        losses = []
        for _ in range(steps):
            (loss := self.model(torch.randn(4, 3)).square().mean()).backward()
            self.optimizer.step()
            self.optimizer.zero_grad()
            self.scheduler.step()
            losses.append(loss.item())
        return losses

    def state(self, by_name=False):
        if by_name:
            return training_state(self.model, self.optimizer, scheduler=self.scheduler)
        return {**vars(self), "rng": tierkeep.Rng()}

    def saved(self, by_name=False):
        weights, moments = self.model.state_dict(), self.optimizer.state_dict()
        if by_name:
            weights, moments = get_state_dict(self.model, self.optimizer)
        rest = {"lr": self.scheduler.state_dict(), "rng_state": torch.get_rng_state()}
        return {"net": weights, "opt": moments, **rest}


def resumed(run, source, state, how=None, **options):
    with tierkeep.Checkpointer(run, resume_from=source, **options) as ckpt:
        return ckpt.restore(state, **(how or {})).step


@pytest.mark.sample(1)
@pytest.mark.parametrize("tool", ["torch.save", "dcp"])
@pytest.mark.parametrize("saved_by_name", [False, True])
@pytest.mark.parametrize("by_name", [False, True])
def test_losses_match_after_migrating_to_tierkeep_and_restarting(
    run, caplog, tool, saved_by_name, by_name
):
    run.mkdir(parents=True)
    for step in (2, 3):
        old = Job(1, step)
        if tool == "dcp":
            dcp.save({"app": old.saved(saved_by_name)}, checkpoint_id=run / f"step-{step}")
        else:
            torch.save(old.saved(saved_by_name), run / f"step-{step}.pt")
    expected, losses = old.train(4), []
    for step in (3, 5):
        new = Job(step)
        with tierkeep.Checkpointer(run, resume_from=run) as ckpt:
            state = new.state(by_name)
            assert ckpt.restore(state).step == step
            losses += new.train(2)
            ckpt.save(step + 2, state)
    assert losses == expected
    assert "WARNING" not in caplog.text


@pytest.mark.parametrize(("name", "more"), [("last.pt", {"epoch": 1}), ("step-4.pt", {"step": 3})])
def test_migrating_a_checkpoint_needs_an_explicit_step_if_it_is_ambiguous(
    run, tmp_path, name, more
):
    torch.save(Job(1, 3).saved() | more, tmp_path / name)
    with pytest.raises(tierkeep.InvalidError, match=r"optimizer: 3\). Pass resume_step="):
        resumed(run, tmp_path / name, Job(2).state())
    assert resumed(run, tmp_path / name, Job(2).state(), resume_step=3) == 3


def test_migrating_a_checkpoint_reports_all_missing_and_unexpected_keys(run, tmp_path, caplog):
    saved = Job(1, 3).saved()
    torch.save({"net": saved["net"], "lr": saved["lr"], "iter_num": 3}, tmp_path / "a.pt")
    state = Job(2).state() | {"best": 1.0}
    del state["scheduler"]
    before = fingerprint(state["model"])
    with tierkeep.Checkpointer(run, resume_from=tmp_path / "a.pt") as ckpt:
        with pytest.raises(tierkeep.MismatchError, match="optimizer: not in the checkpoint"):
            ckpt.restore(state)
        assert fingerprint(state["model"]) == before
        with pytest.raises(tierkeep.InvalidError, match="before the first save"):
            ckpt.save(1, state)
        ckpt.restore(state, strict=False)
    assert "that the state lacks: lr" in caplog.text
    assert "keep the script's values: rng, best" in caplog.text
    assert list(state) == ["model", "optimizer", "rng", "best"]


@pytest.mark.parametrize("kind", ["list", "dataclass"])
def test_state_need_not_be_a_dict(run, tmp_path, kind):
    old, new = Job(1, 3), Job(2)
    torch.save(old.saved() | {"model": "resnet", "iter_num": 3}, tmp_path / "a.pt")
    fields = new.state() | {"step": 0, "best": 1.0}
    state = dataclasses.make_dataclass("State", fields)(**fields)
    resumed(run, tmp_path / "a.pt", list(fields.values()) if kind == "list" else state)
    assert fingerprint(vars(new)) == fingerprint(vars(old))
    assert (state.step, state.best) == (0 if kind == "list" else 3, 1.0)


def test_source_with_two_models_needs_an_explicit_choice(run, tmp_path):
    old, new = Job(1, 3), Job(2)
    torch.save(old.saved() | {"ema": Job(3).model.state_dict()}, file := tmp_path / "3.pt")
    with pytest.raises(tierkeep.MismatchError, match="candidates fit: net, ema"):
        resumed(run, file, new.state())
    resumed(run, file, new.state(), {"rename": {"net": "model"}})
    assert fingerprint(new.model) == fingerprint(old.model)


@pytest.mark.parametrize("by_name", [False, True])
def test_reordered_optimizer_moments_are_rejected(run, tmp_path, by_name):
    torch.save(Job(1, 3).saved(), tmp_path / "3.pt")
    (new := Job(2)).optimizer.param_groups[0]["params"].reverse()
    with pytest.raises(tierkeep.MismatchError, match="shape"):
        resumed(run, tmp_path / "3.pt", new.state(by_name))


def test_missing_or_truncated_source_is_an_error(run, tmp_path):
    with pytest.raises(tierkeep.CheckpointNotFoundError, match="no complete checkpoint"):
        resumed(run, tmp_path / "old", Job(2).state())
    dcp.save(Job(1, 3).saved(), checkpoint_id=tmp_path / "old/3")
    next(tmp_path.glob("old/3/*.distcp")).write_bytes(b"short")
    with pytest.raises(tierkeep.CorruptError, match="truncated"):
        resumed(run, tmp_path / "old", Job(2).state())


@pytest.mark.parametrize(
    "name", ["last", "a/last", "5/_CHECKPOINT_METADATA", "5/trainer_state.json"]
)
def test_starting_in_a_folder_with_checkpoints_of_another_tool_warns(run, caplog, name):
    (run / name).parent.mkdir(parents=True)
    torch.save({}, run / name)
    with tierkeep.Checkpointer(run) as ckpt:
        assert ckpt.restore(Job(1).state()) is None
    assert tierkeep.latest_step(run) is None
    assert caplog.text.count(f"resume_from='{run / name.partition('/')[0]}") == 2


def test_storage_reader_loads_both_native_dcp_and_tierkeep_checkpoints(run):
    def read(path):
        dcp.load(state := {"w": torch.zeros(()), "n": 0}, storage_reader=StorageReader(path))
        return state["w"].item(), state["n"]

    dcp.save({"w": torch.tensor(5.0), "n": 5}, checkpoint_id=run / "step-5")
    assert read(run / "step-5") == read(run) == (5, 5)
    dcp.save({"w": torch.tensor(6.0), "n": 6}, storage_writer=StorageWriter(run / "step-6"))
    assert (read(run / "step-5"), read(run)) == ((5, 5), (6, 6))
    with pytest.raises(dcp.CheckpointException) as caught:
        read(run / "step-7")
    assert "without rank=" not in str(caught.value)
    storage.opened(str(run)).ckpt.close()


@pytest.mark.slow
@pytest.mark.parametrize("wrap", [lambda model: model, lora])
def test_transformers_trainer_checkpoint_resumes_in_a_plain_training_loop(run, tmp_path, wrap):
    def trainer():
        torch.manual_seed(1)
        options = {"max_steps": 4, "save_steps": 2, "max_grad_norm": 0, "use_cpu": True}
        args = transformers.TrainingArguments(tmp_path / "old", **options)
        rows = [{"input_ids": tokens[0], "labels": labels}]
        return transformers.Trainer(wrap(mixtral()), args, train_dataset=rows)

    tokens, source = torch.arange(5)[None], tmp_path / "old/checkpoint-2"
    labels = torch.tensor([-100, 1, 2, 3, 4])  # Some Trainers would count the first one.
    (old := trainer()).train()
    (new := trainer()).create_optimizer_and_scheduler(4)
    state = training_state(new.model, new.optimizer, scheduler=new.lr_scheduler)
    for _ in range(resumed(run, source, state), 4):
        new.model(tokens, labels=tokens).loss.backward()
        new.optimizer.step()
        new.optimizer.zero_grad()
        new.lr_scheduler.step()
    assert fingerprint(new.model) == fingerprint(old.model)
    with pytest.raises(tierkeep.InvalidError, match="resume_from_checkpoint="):
        CheckpointCallback(run, resume_from=source).newest(new)


SHARDED = """
    import sys
    import torch
    import torch.distributed as dist
    import torch.distributed.checkpoint as dcp
    import transformers
    from torch.distributed.checkpoint.state_dict import StateDictOptions, get_state_dict
    from torch.distributed.fsdp import fully_shard
    import tierkeep

    folder = sys.argv[1]
    dist.init_process_group("gloo")
    mesh = dist.init_device_mesh("cpu", (2,))

    def job(loaded=False):
        # All experts work, because FSDP2 needs the same gradients on each rank.
        model = transformers.MixtralForCausalLM.from_pretrained(
            f"{folder}/base", dtype="float32", num_experts_per_tok=11)
        model = fully_shard(model if loaded else type(model)(model.config), mesh=mesh)
        return {"model": model, "optimizer": torch.optim.AdamW(model.parameters(), lr=0.1)}

    def train(model, optimizer):
        tokens = torch.arange(5)[None] + dist.get_rank()
        (loss := model(tokens, labels=tokens).loss).backward()
        optimizer.step()
        optimizer.zero_grad()
        return loss.item()

    old, new = job(), job()
    with tierkeep.Checkpointer(f"{folder}/a", init_from=f"{folder}/base") as ckpt:
        ckpt.restore(old)
    assert train(**old) == train(**job(loaded=True))
    weights, moments = get_state_dict(*old.values())
    dcp.save({"model": weights, "optim": moments}, checkpoint_id=f"{folder}/b/step-1")
    with tierkeep.Checkpointer(f"{folder}/b", resume_from=f"{folder}/b") as ckpt:
        assert ckpt.restore(new).step == 1
        assert [train(**new), train(**new)] == [train(**old), train(**old)]
        ckpt.save(3, new)
    dist.destroy_process_group()
"""


@pytest.mark.slow
def test_sharded_model_loads_pretrained_weights_and_native_dcp_checkpoints(ram, tmp_path):
    mixtral().bfloat16().save_pretrained(tmp_path / "base")
    for code, _, errors in [ended(rank) for rank in start(2, SHARDED, tmp_path)]:
        assert code == 0, errors


def test_newer_step_is_never_silently_ignored_in_a_folder_shared_by_dcp_and_tierkeep(run, caplog):
    state = {"w": torch.ones(2)}
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(6, state)
    dcp.save(state, checkpoint_id=run / "step-3")
    assert resumed(run.with_name("new"), run, state) == 6
    dcp.save(state, checkpoint_id=run / "step-7")
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(state)
    assert "has written the newer step-7" in caplog.text


@pytest.mark.parametrize("by_name", [False, True])
def test_dcp_checkpoint_with_flattened_optimizer_state_is_refused(run, by_name):
    old, options = Job(0, 2), StateDictOptions(flatten_optimizer_state_dict=True)
    weights, moments = get_state_dict(old.model, old.optimizer, options=options)
    dcp.save({"model": weights, "optimizer": moments}, checkpoint_id=run / "step-2")
    with (
        pytest.raises(tierkeep.InvalidError, match="flatten_optimizer_state_dict"),
        tierkeep.Checkpointer(run, resume_from=run) as ckpt,
    ):
        ckpt.restore(Job(1).state(by_name), strict=False)
