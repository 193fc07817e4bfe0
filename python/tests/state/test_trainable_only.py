"""With a frozen base, a checkpoint has only what is trained, and fits only that base."""

import copy
import gc
import weakref

import pytest
import torch
from accelerate import Accelerator
from accelerate.state import AcceleratorState
from jobs import interrupted, regression
from peft import LoraConfig, get_peft_model
from same import fingerprint
from test_restore import restore, save
from test_transformers import Kill, Killed, data
from test_transformers import Model as Regression
from torch import nn
from transformers import Trainer, TrainingArguments

import tierkeep
from tierkeep._run.checks.fingerprint import Fingerprint
from tierkeep.accelerate import Keeper
from tierkeep.torch import training_state
from tierkeep.transformers import CheckpointCallback


def base(seed=0):
    with torch.random.fork_rng():
        torch.manual_seed(seed)
        return nn.Sequential(nn.Linear(6, 16), nn.BatchNorm1d(16), nn.Linear(16, 3))


def lora(model):
    return get_peft_model(model, LoraConfig(r=2, target_modules=["0"], modules_to_save=["2"]))


def job(model, **options):
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=0.1)
    return training_state(model, optimizer, **options), regression(model, [optimizer])


def saved_names(run):
    return {name.removeprefix("base_model.model.") for name in tierkeep.load(run)["model"]}


def test_lora_resumes_bit_for_bit_without_saving_the_base_model(run):
    interrupted(lambda: job(lora(base()), trainable_only=True), run, 3, 3)
    names = saved_names(run)
    assert {"0.lora_A.default.weight", "1.running_mean"} <= names
    assert not {"0.base_layer.weight", "1.weight"} & names


def test_different_base_model_is_refused_and_nothing_changes(run):
    save(run, job(lora(base()), trainable_only=True)[0])
    model = lora(base(1))
    before = fingerprint(model)
    with pytest.raises(tierkeep.MismatchError, match="model_base: trained on frozen weights with"):
        restore(run, job(model, trainable_only=True)[0])
    assert fingerprint(model) == before


@pytest.mark.slow
def test_compiling_a_layer_does_not_count_as_a_different_base_model(run):
    saved, live = lora(base()), lora(base())
    save(run, job(saved, trainable_only=True)[0])
    live.base_model.model[0] = torch.compile(live.base_model.model[0], backend="eager")
    restore(run, job(live, trainable_only=True)[0])
    assert fingerprint([*live.parameters()]) == fingerprint([*saved.parameters()])


def test_a_frozen_tensor_that_has_changed_is_in_all_later_saves(run):
    def frozen():
        model = base()
        model[0].requires_grad_(False)
        return model, training_state(model, trainable_only=True)

    changed, state = frozen()
    with torch.no_grad():
        changed[0].bias.add_(1)
    for step in (1, 2, 3):
        with tierkeep.Checkpointer(run) as ckpt:
            ckpt.restore(state)
            assert fingerprint(state["model"].model) == fingerprint(changed)
            ckpt.save(step, state)
        assert "0.bias" in saved_names(run) and "0.weight" not in saved_names(run)
        _, state = frozen()


def test_peft_can_be_turned_on_or_off_between_restarts(run, tmp_path):
    plain, adapted, again = base(1), lora(base(2)), base(3)
    save(run, {"model": plain})
    restore(run, {"model": adapted}, strict=False)
    rows = torch.randn(4, 6)
    assert torch.equal(adapted.eval()(rows), plain.eval()(rows))
    save(tmp_path / "adapted", {"model": adapted})
    restore(tmp_path / "adapted", {"model": again}, strict=False)
    assert fingerprint(again) == fingerprint(plain)


@pytest.mark.slow
def test_transformers_trainer_saves_only_adapters_and_resumes(run, tmp_path):
    def train(*callbacks):
        model = get_peft_model(Regression(0), LoraConfig(r=2, target_modules=["net.0"]))
        options = {"report_to": "none", "disable_tqdm": True, "remove_unused_columns": False}
        args = TrainingArguments(
            str(tmp_path / "out"), max_steps=4, save_strategy="no", use_cpu=True, **options
        )
        trainer = Trainer(model, args, train_dataset=data(), callbacks=list(callbacks))
        trainer.train(resume_from_checkpoint=callbacks[0].newest(trainer) if callbacks else None)
        return fingerprint(model)

    callback = CheckpointCallback(run, trainable_only=True)
    with pytest.raises(Killed):
        train(callback, Kill(3))
    callback.ckpt.close()
    assert "net.3.weight" not in saved_names(run)
    assert train(CheckpointCallback(run, trainable_only=True)) == train()
    AcceleratorState._reset_state(reset_partial_state=True)


def test_accelerate_saves_only_adapters_and_resumes(run):
    first = lora(base())
    second = copy.deepcopy(first)
    regression(first, [torch.optim.SGD(first.parameters(), lr=0.1)])()
    for model in (first, second):
        accelerator = Accelerator(cpu=True)
        accelerator.prepare(model)
        with Keeper(accelerator, run, trainable_only=True) as keeper:
            if keeper.restore() is None:
                keeper.save(1)
    AcceleratorState._reset_state(reset_partial_state=True)
    assert "0.base_layer.weight" not in saved_names(run)
    assert fingerprint(second) == fingerprint(first)


@pytest.mark.slow
@pytest.mark.parametrize("width", [6, 101])
@pytest.mark.parametrize("rows", [[3], [500], [998], [5, 6], [500, 501]])
def test_frozen_rows_modified_through_tensor_data_are_saved(run, rows, width):
    def create():
        torch.manual_seed(0)
        model = torch.nn.Sequential(torch.nn.Embedding(999, width), torch.nn.Linear(width, 1))
        model[0].requires_grad_(False)
        optimizer = torch.optim.SGD(model[1].parameters())
        return model[0].weight, training_state(model, optimizer, trainable_only=True)

    (weight, state), (new_weight, new_state) = create(), create()
    weight.data[rows] = weight[rows[::-1]] if len(rows) > 1 else 1.0
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, state)
        ckpt.restore(new_state)
    assert torch.equal(new_weight, weight)


def tied():
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4), nn.Linear(4, 4)).requires_grad_(False)
    model[1].weight = model[0].weight
    for weight in model.parameters():
        weight.copy_(torch.arange(weight.numel()).view_as(weight))
    return model


@pytest.mark.slow
@pytest.mark.parametrize(
    "change",
    [
        lambda model: setattr(model[1], "weight", nn.Parameter(model[1].weight + 1, False)),
        lambda model: setattr(model[2].weight, "data", model[2].weight.data.t()),
        lambda model: setattr(model[2].weight, "data", model[2].weight.data[:2]),
        lambda model: setattr(model[2].weight, "data", model[2].weight.data[:1].expand(4, 4)),
    ],
    ids=["untied", "transposed", "cut", "expanded"],
)
def test_replaced_frozen_tensor_resumes_as_from_a_complete_save(tmp_path, change):
    def resumed(trainable_only):
        model, run = tied(), tmp_path / str(trainable_only)
        state = training_state(model, trainable_only=trainable_only)
        change(model)
        save(run, state)
        try:
            restore(run, training_state(model := tied(), trainable_only=trainable_only))
        except tierkeep.MismatchError:
            return "refused"
        return [weight.tolist() for weight in model.state_dict().values()]

    assert resumed(True) == resumed(False)


def test_other_memory_format_is_no_change_and_a_removed_tensor_is_reported(run, caplog):
    state = training_state(model := tied(), trainable_only=True)
    model[2].weight.data = model[2].weight.data.t().contiguous().t()
    model[2].bias = None
    save(run, state)
    assert not saved_names(run)
    assert caplog.text.count("the frozen tensor 2.bias is no longer in the model") == 1


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float64])
def test_cast_is_no_change_and_hides_no_write(run, dtype):
    model = base().requires_grad_(False)
    state = training_state(model, trainable_only=True)
    model.to(dtype)[2].weight.data[0, 0] += 1
    save(run, state)
    assert {name for name in saved_names(run) if name.endswith(("weight", "bias"))} == {"2.weight"}


@pytest.mark.parametrize("is_written", [False, True])
def test_write_to_a_frozen_sparse_tensor_is_saved(run, is_written):
    model = tied()
    model[2].weight = nn.Parameter(torch.eye(4).to_sparse(), False)
    state = training_state(model, trainable_only=True)
    model[2].weight.data.values().mul_(1 + is_written)
    save(run, state)
    assert saved_names(run) == ({"2.weight"} if is_written else set())


class Packed(nn.Parameter):
    """A subclass with ordinary memory, as the weights of bitsandbytes are."""


def test_write_to_a_frozen_subclass_of_parameter_is_saved(run):
    model = tied()
    model[2].weight, model[2].bias = (
        Packed(p.to(torch.uint8), False) for p in model[2].parameters()
    )
    state = training_state(model, trainable_only=True)
    model[2].weight.data[0, 0] += 1
    save(run, state)
    assert saved_names(run) == {"2.weight"}


@pytest.mark.sample(1)
@pytest.mark.parametrize("is_base_reloaded", [False, True])
@pytest.mark.parametrize("first_change", [0, 1, 2])
def test_state_that_is_built_for_each_save_keeps_changed_frozen_weights(
    run, first_change, is_base_reloaded
):
    model = tied()
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(training_state(model, trainable_only=True))
        for step in range(3):
            model[2].weight.data += step == first_change
            ckpt.save(step + 1, training_state(model, trainable_only=True))
    assert saved_names(run) == {"2.weight"}
    again = copy.deepcopy(model) if is_base_reloaded else tied()
    restore(run, training_state(again, trainable_only=True))
    assert fingerprint(again) == fingerprint(model)


def test_restore_can_be_repeated_with_the_right_base(run):
    save(run, training_state(tied(), trainable_only=True))
    model = tied()
    model[2].bias.add_(1)
    with tierkeep.Checkpointer(run) as ckpt:
        with pytest.raises(tierkeep.MismatchError):
            ckpt.restore(training_state(model, trainable_only=True))
        model[2].bias.sub_(1)
        assert ckpt.restore(training_state(model, trainable_only=True))


def test_second_restore_does_not_keep_a_frozen_weight_that_has_changed(run):
    state = training_state(model := tied(), trainable_only=True)
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(state)
        ckpt.save(1, state)
        model[2].weight.data += 1
        with pytest.raises(tierkeep.MismatchError, match=r"2\.weight"):
            ckpt.restore(state)


def test_base_that_is_loaded_after_the_state_was_built_resumes_without_a_warning(run, caplog):
    for step in (1, 2):
        state = training_state(model := tied(), trainable_only=True)
        model[2].weight.data.fill_(step)
        with tierkeep.Checkpointer(run) as ckpt:
            ckpt.restore(state)
            ckpt.save(step, state)
        assert model[2].weight.eq(1).all()
    state = training_state(tied(), trainable_only=True)
    restore(run, state)
    assert "settings" not in caplog.text


@pytest.mark.parametrize("include", ["model", "model/*", "rng"])
def test_included_model_on_another_base_causes_a_warning(run, caplog, include):
    save(run, job(lora(base()), trainable_only=True)[0])
    restore(run, job(lora(base(1)), trainable_only=True)[0], include=[include])
    assert ("trained on frozen weights with the hash" in caplog.text) == (include != "rng")


def test_ranks_that_do_not_save_agree_about_the_base():
    saving, other = (training_state(tied(), trainable_only=True) for _ in range(2))
    for state in (saving, other):
        state["model"].model[2].weight.data += 1
    saving["model"].state_dict()
    assert Fingerprint(saving, True, None).paths == Fingerprint(other, True, None).paths


def test_checkpointer_does_not_keep_a_replaced_model_alive(run):
    models = []
    with tierkeep.Checkpointer(run) as ckpt:
        for step in (1, 2, 3):
            models.append(weakref.ref(model := tied()))
            ckpt.save(step, training_state(model, trainable_only=True)).wait("disk", 60)
        gc.collect()
        assert models[0]() is None
