"""A PEFT run is exported as an adapter, or merged into its base model."""

import json

import peft
import pytest
import torch
import transformers
from exports import (
    assert_equal,
    assert_same_logits,
    export,
    export_here,
    exported,
    llama,
    mixtral,
    save,
)
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM

import tierkeep
from tierkeep.torch import training_state

pytestmark = pytest.mark.slow

CONFIGS = {
    "lora": lambda: peft.LoraConfig(r=2, task_type="CAUSAL_LM"),
    "dora": lambda: peft.LoraConfig(r=2, use_dora=True, modules_to_save=["lm_head"]),
    "tied": lambda: peft.LoraConfig(r=2, target_modules=["embed_tokens", "q_proj"]),
    "classifier": lambda: peft.LoraConfig(r=2, task_type="SEQ_CLS"),
    "ia3": peft.IA3Config,
    "prompt": lambda: peft.PromptTuningConfig(num_virtual_tokens=2, task_type="CAUSAL_LM"),
}


def train(model):
    for parameter in model.parameters():
        if parameter.requires_grad:
            torch.nn.init.normal_(parameter, std=0.3)
    return model


@pytest.fixture
def base(tmp_path):
    llama(tie_word_embeddings=True).save_pretrained(tmp_path / "base")
    return tmp_path / "base"


def lora(base):
    return train(peft.get_peft_model(AutoModelForCausalLM.from_pretrained(base), CONFIGS["lora"]()))


@pytest.mark.sample(3)
@pytest.mark.parametrize("trainable_only", [False, True])
@pytest.mark.parametrize("kind", CONFIGS)
def test_exported_peft_adapter_and_merged_model_give_the_trained_logits(
    run, base, kind, trainable_only
):
    auto = AutoModelForCausalLM
    if kind == "classifier":
        auto = transformers.AutoModelForSequenceClassification
    model = train(peft.get_peft_model(auto.from_pretrained(base), CONFIGS[kind]()))
    save(run, training_state(model, trainable_only=trainable_only))
    folder = exported(run, "--config", base)
    assert not (folder / "config.json").exists()
    assert_same_logits(peft.PeftModel.from_pretrained(auto.from_pretrained(base), folder), model)
    if not trainable_only:
        model.save_pretrained(theirs := run.parent / "theirs")
        assert_equal(*(load_file(one / "adapter_model.safetensors") for one in (folder, theirs)))
        one, other = ((one / "adapter_config.json").read_text() for one in (folder, theirs))
        assert json.loads(one) == json.loads(other)
    if kind == "prompt":
        assert export_here(run, f"{run.parent}/merged/", "--merge") == 2
    else:
        assert_same_logits(auto.from_pretrained(exported(run, "--merge", name="merged")), model)


def test_adapter_on_mixture_of_experts_layers_is_exported(run):
    model = mixtral()
    model.add_adapter(peft.LoraConfig(r=2, target_modules=["q_proj", "w1", "w2", "w3"]))
    save(run, {"model": train(model)})
    assert_same_logits(peft.PeftModel.from_pretrained(mixtral(), exported(run)), model)
    merged = exported(run, "--merge", name="merged")
    assert_same_logits(AutoModelForCausalLM.from_pretrained(merged), model)


def test_export_writes_the_active_adapter(run, base):
    model = lora(base)
    model.add_adapter("second", CONFIGS["lora"]())
    model.set_adapter("second")
    save(run, {"model": train(model)})
    for folder in exported(run, "--merge", name="merged"), exported(run):
        assert_same_logits(AutoModelForCausalLM.from_pretrained(folder), model)
    model.set_adapter("default")
    assert_same_logits(AutoModelForCausalLM.from_pretrained(folder / "default"), model)


@pytest.mark.parametrize("is_unfrozen", [False, True])
def test_export_needs_merge_if_weights_outside_the_adapter_were_trained(
    run, base, capfd, is_unfrozen
):
    state = training_state(model := lora(base), trainable_only=not is_unfrozen)
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(state)
        model.get_base_model().model.norm.requires_grad_(is_unfrozen).weight.data.add_(1)
        ckpt.save(1, state)
    assert export_here(run, f"{run.parent}/out/") == 2
    assert "does not store: base_model.model.model.norm.weight" in capfd.readouterr().err
    assert_same_logits(AutoModelForCausalLM.from_pretrained(exported(run, "--merge")), model)


@pytest.mark.parametrize("how", ["from_config", "merged", "cast"])
def test_adapter_export_is_refused_if_the_base_differs_from_its_folder(run, base, capfd, how):
    if how == "from_config":
        model = AutoModelForCausalLM.from_config(transformers.AutoConfig.from_pretrained(base))
    elif how == "merged":
        model = lora(base).merge_and_unload()
    else:
        model = AutoModelForCausalLM.from_pretrained(base, dtype=torch.bfloat16).float()
    model = train(peft.get_peft_model(model, CONFIGS["lora"]()))
    save(run, {"model": model})
    assert export_here(run, f"{run.parent}/out/") == (0 if how == "cast" else 2)
    assert ("but the job had other values for model." in capfd.readouterr().err) == (how != "cast")
    assert_same_logits(AutoModelForCausalLM.from_pretrained(exported(run, "--merge")), model)


def test_base_files_that_cannot_be_compared_are_reported(run, base, caplog):
    model = lora(base)
    (base / "model.safetensors").unlink()  # The model may have mapped this file.
    (base / "model.safetensors").write_bytes(b"damaged")
    save(run, {"model": model})
    assert f"could not compare the base model with the files of {base}" in caplog.text


@pytest.mark.parametrize("source", ["folder", "run", "config"])
def test_adapter_export_warns_if_from_pretrained_cannot_load_its_base(run, base, capfd, source):
    save(run.with_name("first"), {"model": AutoModelForCausalLM.from_pretrained(base)})
    origin = {"folder": base, "run": run.with_name("first"), "config": None}[source]
    state = {"model": peft.get_peft_model(llama(tie_word_embeddings=True), CONFIGS["lora"]())}
    with tierkeep.Checkpointer(run, init_from=origin) as ckpt:
        ckpt.restore(state, strict=False)
        ckpt.save(1, state)
    assert export_here(run, f"{run.parent}/out/") == 0
    assert ("build the job's base model yourself" in capfd.readouterr().err) == (source != "folder")


def test_base_with_a_hub_name_is_compared_with_its_cached_files(run, base, tmp_path, monkeypatch):
    model, cached = lora(base).merge_and_unload(), tmp_path / "hub" / "models--org--model"
    (cached / "refs").mkdir(parents=True)
    (cached / "refs" / "main").write_text("0" * 40)
    (cached / "snapshots").mkdir()
    base.rename(cached / "snapshots" / ("0" * 40))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(cached.parent))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    model.name_or_path = "org/model"
    save(run, {"model": peft.get_peft_model(model, CONFIGS["lora"]())})
    assert export_here(run, f"{run.parent}/out/") == 2


def test_exported_peft_adapter_includes_resized_embeddings(run, base):
    def resized():
        model = AutoModelForCausalLM.from_pretrained(base)
        model.resize_token_embeddings(40, mean_resizing=False)
        return model

    model = train(peft.get_peft_model(resized(), CONFIGS["lora"]()))
    save(run, {"model": model})
    assert_same_logits(peft.PeftModel.from_pretrained(resized(), exported(run)), model)
    save(run.with_name("partial"), training_state(model, trainable_only=True))
    for options in [], ["--merge"]:
        assert export_here(run.with_name("partial"), f"{run.parent}/out/", *options) == 2


def test_merged_export_refuses_a_base_model_with_different_frozen_weights(run, base, capfd):
    model = AutoModelForCausalLM.from_pretrained(base)
    model.model.layers.requires_grad_(False)
    save(run, training_state(train(model), trainable_only=True))
    moved = base.rename(base.with_name("moved"))
    train(llama()).save_pretrained(base)
    assert export_here(run, f"{run.parent}/out/", "--merge") == 2
    assert "the base model has other values" in capfd.readouterr().err
    assert not (run.parent / "out").exists()
    folder = exported(run, "--merge", "--base", moved, "--dtype=bf16")
    opened = AutoModelForCausalLM.from_pretrained(folder, dtype="auto")
    assert_equal(opened.state_dict(), model.bfloat16().state_dict())


@pytest.mark.long
def test_adapter_export_is_refused_if_the_hub_repository_has_a_merged_model(run, base, hub):
    state = training_state(lora(base), trainable_only=True)
    with tierkeep.Checkpointer(run, publish="hf://org/model") as ckpt:
        ckpt.restore(state)
        ckpt.save(1, state)
    assert hub.repositories["org/model"] == {
        f.name: f.read_bytes() for f in exported(run).iterdir()
    }
    assert export(run, "hf://org/model", "--merge").returncode == 0
    assert "has a complete model" in export(run, "hf://org/model").stderr
    files = {
        "config.json",
        "generation_config.json",
        "model.safetensors",
        "adapter_model.safetensors",
    }
    assert set(hub.repositories["org/model"]) == files
