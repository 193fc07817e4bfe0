"""`export --state`: a job without tierkeep has the losses of its tool's own resume."""

import collections
import fractions
import functools
import json
import pathlib
import random

import numpy as np
import peft
import pytest
import torch
import torch.distributed.checkpoint as dcp
import transformers
from exports import assert_equal, export, export_here, exported, llama, mixtral, save
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from versions import has

import tierkeep
import tierkeep.torch
import tierkeep.transformers
from tierkeep._job import storage
from tierkeep._state import _trainer_log
from tierkeep.accelerate._compat import _skip_within_epoch

pytestmark = pytest.mark.slow


def job():
    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 4))
    model[2].weight = model[0].weight
    optimizer = torch.optim.AdamW(list(model.parameters())[::-1], lr=0.1)
    scheduler = torch.optim.lr_scheduler.MultiStepLR(optimizer, [2, 4])
    return {"model": model, "optim": optimizer, "scheduler": scheduler}


def losses(parts):
    found = []
    for _ in range(3):
        loss = parts["model"](torch.arange(12.0).view(3, 4).sin()).square().mean()
        loss.backward()
        parts["optim"].step()
        parts["optim"].zero_grad()
        parts["scheduler"].step()
        found.append(loss.item())
    return found


def trained(run, kind):
    losses(parts := job())
    if kind == "dcp":
        dcp.save(for_dcp(parts), storage_writer=tierkeep.torch.StorageWriter(f"{run}/step-3"))
    elif kind == "named":
        model, optimizer, scheduler = parts.values()
        save(run, tierkeep.torch.training_state(model, optimizer, scheduler=scheduler))
    else:
        wrapped = {"model": nn.DataParallel(parts["model"])} if kind == "wrapped" else {}
        save(run, {**parts, **wrapped, "rng": tierkeep.Rng()})
    return parts


@pytest.mark.parametrize("kind", ["numbered", "named"])
def test_exported_state_resumes_with_torch_load(run, tmp_path, kind):
    def resumed(name):
        saved, parts = torch.load(tmp_path / name, weights_only=True, mmap=True), job()
        for key, part in parts.items():
            part.load_state_dict(saved[key])
        return losses(parts)

    parts = trained(run, kind)
    torch.save({key: part.state_dict() for key, part in parts.items()}, tmp_path / "own.pt")
    assert export(run, tmp_path / "ours.pt", "--state").returncode == 0
    assert_equal(torch.load(tmp_path / "ours.pt")["rng"]["torch"], torch.get_rng_state())
    assert resumed("ours.pt") == resumed("own.pt") == losses(parts)


def test_state_export_writes_plain_values_and_refuses_pickled_objects(run, tmp_path, capfd):
    same = [None, True, -1, 2**70, -(2**64), float("inf"), 1j, "é\udc80", b"\xff\0", (), {1, 2}]
    same += [torch.bfloat16, torch.Size([2]), torch.device("cpu"), {(1, 2): 3}, [0.5] * 50_000]
    point = collections.namedtuple("point", "x")(1)
    others = [np.float32(0.5), np.int8(-3), pathlib.Path("a"), collections.deque([1]), point]
    state = {"v": {"same": same, "others": others, "w": np.ones(2)}, "f": fractions.Fraction(1, 3)}
    with tierkeep.Checkpointer(run, allow_pickle=["fractions:Fraction"]) as ckpt:
        ckpt.save(1, state)
    assert export_here(run, tmp_path / "state.pt", "--state") == 1
    assert "cannot read the objects at f\n" in capfd.readouterr().err
    assert export_here(run, tmp_path / "state.pt", "--state", "--include=v") == 0
    saved = torch.load(tmp_path / "state.pt", weights_only=True)
    assert saved["v"].pop("w").tolist() == [1, 1]
    assert saved == {"v": {"same": same, "others": [0.5, -3, "a", [1], {"x": 1}]}}


def for_dcp(parts):
    model, optim = get_state_dict(parts["model"], parts["optim"])
    return {"model": model, "optim": optim, "scheduler": parts["scheduler"]}


@pytest.mark.sample(1)
@pytest.mark.parametrize("kind", ["wrapped", "named", "dcp"])
def test_exported_state_resumes_with_dcp(run, tmp_path, kind):
    def resumed(folder):
        dcp.load(state := for_dcp(parts := job()), checkpoint_id=folder)
        loaded = {"model_state_dict": state["model"], "optim_state_dict": state["optim"]}
        set_state_dict(parts["model"], parts["optim"], **loaded)
        return losses(parts)

    dcp.save(for_dcp(trained(run, kind)), checkpoint_id=tmp_path / "own")
    assert export_here(run, tmp_path / "own", "--state") == 1
    assert resumed(exported(run, "--state")) == resumed(tmp_path / "own")
    storage.close_all()


def trainer_of(kind, folder, **settings):
    def add_noise(_, inputs):
        return inputs[0] + random.random() + np.random.rand()

    model = (mixtral if kind == "experts" else llama)(attention_dropout=0.3)
    model.model.norm.register_forward_pre_hook(add_noise)
    if kind == "lora":
        model = peft.get_peft_model(model, peft.LoraConfig(r=2, task_type="CAUSAL_LM"))
    rows = [{"input_ids": row, "labels": row} for row in torch.randint(32, (6, 5))]
    args = transformers.TrainingArguments(
        folder,
        max_steps=7,
        per_device_train_batch_size=2,
        learning_rate=0.01,
        logging_steps=1,
        disable_tqdm=True,
        use_cpu=True,
        **settings,
    )
    return transformers.Trainer(model, args, train_dataset=rows)


@pytest.mark.sample(1)
@pytest.mark.parametrize("kind", ["plain", "lora", "experts"])
def test_exported_state_resumes_with_the_transformers_trainer(run, tmp_path, monkeypatch, kind):
    def logged(trainer, folder):
        trainer.train(resume_from_checkpoint=folder and str(folder))
        return [row["loss"] for row in trainer.state.log_history[:7]]

    def resumed(folder):
        return logged(trainer_of(kind, tmp_path / "again", save_strategy="no"), folder)

    monkeypatch.setattr(_trainer_log, "_ROWS_MAX", 3)
    trainer = trainer_of(kind, tmp_path / "own", save_steps=1)
    callback = tierkeep.transformers.CheckpointCallback(
        run, every=1, keep_every=1, trainable_only=kind == "lora"
    )
    expected = logged(trainer, callback.newest(trainer))
    if not has("accelerate", "1.16"):  # Without tierkeep, it may resume with the order of epoch 0.
        skip = functools.partial(_skip_within_epoch, transformers.trainer.skip_first_batches)
        monkeypatch.setattr("transformers.trainer.skip_first_batches", skip)
    for step in 3, 4:  # At the end of an epoch, and within one.
        folder = exported(run, "--state", f"--step={step}", name=f"checkpoint-{step}")
        assert json.loads((folder / "trainer_state.json").read_text())["global_step"] == step
        assert resumed(folder) == expected
        if kind != "experts":
            assert resumed(tmp_path / "own" / folder.name) == expected


@pytest.mark.sample(1)
@pytest.mark.parametrize("kind", ["train_state", "nnx", "adapter"])
def test_exported_state_resumes_with_orbax(run, tmp_path, kind):
    import jax
    import optax
    import orbax.checkpoint as ocp
    from flax import nnx
    from flax.training.train_state import TrainState

    import tierkeep.orbax

    params = {"w": jax.numpy.ones((2, 3), "bfloat16"), "more": [jax.numpy.ones(2)]}
    if kind == "nnx":
        params = nnx.state(nnx.Sequential(nnx.Linear(2, 3, rngs=nnx.Rngs(0))))
    train = TrainState.create(apply_fn=None, params=params, tx=optax.adamw(0.1))
    new = {"train": train.replace(step=jax.numpy.int32(0)), "key": jax.random.key(0), "epoch": 0}

    @jax.jit
    def step(train, key):
        def loss_of(params):
            return sum(((p - jax.random.normal(key)) ** 2).sum() for p in jax.tree.leaves(params))

        loss, grads = jax.value_and_grad(loss_of)(train.params)
        return train.apply_gradients(grads=grads), jax.random.fold_in(key, 1), loss

    def go(state):
        found = [state["epoch"]]
        for _ in range(3):
            state["train"], state["key"], loss = step(state["train"], state["key"])
            found.append(float(loss))
        return found

    def resumed(folder):
        with ocp.CheckpointManager(folder) as manager:
            assert manager.latest_step() == 3
            return go(manager.restore(3, args=ocp.args.StandardRestore(new)))

    go(state := {**new, "epoch": 1})
    with ocp.CheckpointManager(tmp_path / "own") as manager:
        manager.save(3, args=ocp.args.StandardSave(state))
    if kind == "adapter":
        with ocp.CheckpointManager(run) as manager:
            manager.save(3, args=tierkeep.orbax.Save(state))
        run = run / "tierkeep" / "default"
    else:
        save(run, state, 3)
    assert resumed(exported(run, "--state")) == resumed(tmp_path / "own") == go(state)
