"""`init_from` gives what the loaders of transformers, PEFT, diffusers and timm give."""

from __future__ import annotations

import os
import subprocess
import sys

import peft
import pytest
import torch
import transformers as tf
from same import fingerprint
from test_init import begin, save
from versions import has, needs

import tierkeep
from tierkeep.torch import training_state

pytestmark = pytest.mark.slow

SMALL = {
    "hidden_size": 8,
    "intermediate_size": 12,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
}


def mixtral():
    # With more than ten experts, their order is not that of the alphabet.
    config = tf.MixtralConfig(vocab_size=9, num_key_value_heads=2, num_local_experts=11, **SMALL)
    return tf.MixtralForCausalLM(config)


def vit():
    return tf.ViTForImageClassification(tf.ViTConfig(image_size=16, **SMALL))


def bert():
    return tf.BertForMaskedLM(tf.BertConfig(vocab_size=9, **SMALL))


def lora(model, **options):
    config = peft.LoraConfig(
        r=2, target_modules=["q_proj", "query"], init_lora_weights=False, **options
    )
    return peft.get_peft_model(model, config)


@pytest.mark.sample(1)
@pytest.mark.parametrize("new", [mixtral, vit, bert])
@pytest.mark.parametrize("inside", [False, True])
def test_initial_weights_match_those_that_transformers_from_pretrained_loads(
    run, tmp_path, new, inside
):
    new().bfloat16().save_pretrained(tmp_path / "base", max_shard_size="4KB")
    model = new()
    places = [param.data_ptr() for param in model.parameters()]
    begin(run, {"model": torch.nn.Sequential(model) if inside else model}, tmp_path / "base")
    expected = type(model).from_pretrained(tmp_path / "base", dtype=torch.float32)
    assert fingerprint(model) == fingerprint(expected)
    assert [param.data_ptr() for param in model.parameters()] == places


@pytest.mark.parametrize("kind", ["folder", "checkpoint"])
def test_weights_of_a_model_with_a_head_load_into_its_headless_base_model(run, tmp_path, kind):
    old, model = mixtral(), mixtral().model
    old.save_pretrained(tmp_path / kind) if kind == "folder" else save(tmp_path / kind, {"m": old})
    begin(run, {"m": model}, tmp_path / kind)
    assert fingerprint(model) == fingerprint(old.model)


def test_mixture_of_experts_weights_are_loaded_in_place(run, tmp_path, monkeypatch):
    (old := mixtral()).save_pretrained(tmp_path / "base")
    monkeypatch.setattr("tierkeep._weights._view.View.tensor", None)
    begin(run, {"model": (model := mixtral())}, tmp_path / "base")
    assert fingerprint(model) == fingerprint(old)


def test_model_head_missing_from_the_pretrained_weights_is_named_in_the_error(run, tmp_path):
    mixtral().model.save_pretrained(tmp_path / "base")
    with pytest.raises(tierkeep.MismatchError) as caught:
        begin(run, {"model": mixtral()}, tmp_path / "base")
    assert caught.value.differences == ["model/lm_head.weight: not in the source"]


def test_module_with_two_pretrained_models_needs_an_explicit_choice(run, tmp_path):
    (old := vit()).save_pretrained(tmp_path / "base")
    both = torch.nn.ModuleDict({"student": vit(), "teacher": vit()})
    with pytest.raises(tierkeep.MismatchError, match="candidates fit: student, teacher"):
        begin(run, {"model": both}, tmp_path / "base")
    how = {"rename": lambda name: f"teacher.{name}", "strict": False}
    begin(run, {"model": both}, tmp_path / "base", how)
    assert fingerprint(both["teacher"]) == fingerprint(old)


def test_base_weights_load_into_a_model_with_an_adapter(run, tmp_path, caplog):
    (old := vit()).save_pretrained(tmp_path / "base")
    model = lora(vit(), modules_to_save=["classifier"])
    begin(run, {"model": model}, tmp_path / "base", {"strict": False})
    assert "lacks 2 tensors" in caplog.text
    assert model.classifier.original_module.weight.equal(old.classifier.weight)
    assert fingerprint(model.unload()) == fingerprint(old)


@needs("transformers", "5", "weight conversions")
def test_frozen_base_weights_are_compared_after_format_conversion(run, tmp_path, caplog):
    (old := mixtral()).save_pretrained(tmp_path / "base")
    old.model.layers[0].mlp.experts.down_proj.data += 1
    state = training_state(lora(old), trainable_only=True)
    with pytest.raises(tierkeep.MismatchError, match=r"^\S+experts.down_proj: frozen"):
        begin(run, state, tmp_path / "base")
    begin(run, state, tmp_path / "base", {"strict": False})
    assert "experts.down_proj: frozen" in caplog.text


def test_frozen_base_model_that_matches_the_pretrained_weights_is_accepted(run, tmp_path, caplog):
    (old := mixtral()).save_pretrained(tmp_path / "base")
    begin(run, training_state(lora(old), trainable_only=True), tmp_path / "base", {"strict": False})
    assert "lacks 2 tensors" in caplog.text


ADAPTERS = {
    "lora": lambda model: lora(model, modules_to_save=["lm_head"]),
    "dora": lambda model: lora(model, use_dora=True),
    "prompt": lambda model: peft.get_peft_model(
        model, peft.PromptTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=2)
    ),
}


@pytest.mark.sample(3)
@pytest.mark.parametrize("kind", ADAPTERS)
@pytest.mark.parametrize("trainable_only", [False, True])
def test_loaded_adapter_matches_the_peft_loader(run, tmp_path, caplog, kind, trainable_only):
    def base():
        return tf.MixtralForCausalLM.from_pretrained(tmp_path / "base")

    mixtral().save_pretrained(tmp_path / "base")
    old, model = ADAPTERS[kind](base()), ADAPTERS[kind](base())
    for param in old.parameters():
        param.data += param.requires_grad
    old.save_pretrained(folder := tmp_path / "adapter")
    begin(run, training_state(model, trainable_only=trainable_only), folder)
    assert fingerprint(model) == fingerprint(peft.PeftModel.from_pretrained(base(), folder))
    # Version 4 does not show that it has loaded the base.
    assert ("init_from" not in caplog.text) == has("transformers", "5")
    caplog.clear()
    begin(run, training_state(ADAPTERS[kind](mixtral()), trainable_only=trainable_only), folder)
    assert "embed_tokens" in caplog.text, "a random base must be named"


def test_adapter_for_a_different_model_is_rejected(run, tmp_path):
    lora(vit(), lora_alpha=4).save_pretrained(tmp_path / "adapter")
    with pytest.raises(tierkeep.MismatchError, match="lora_alpha: saved as 4, in the model 8"):
        begin(run, {"model": lora(vit())}, tmp_path / "adapter")
    with pytest.raises(tierkeep.MismatchError, match="get_peft_model"):
        begin(run, {"model": vit()}, tmp_path / "adapter")


VISION = """
import diffusers, timm, torch, tierkeep
from safetensors.torch import load_file, save_file

def check(model, source, expected):
    with tierkeep.Checkpointer("run", init_from=source) as ckpt:
        ckpt.restore({"model": model})
    torch.testing.assert_close(model.state_dict(), expected.state_dict(), rtol=0, atol=0)

diffusers.AutoencoderKL().save_pretrained("vae")
file = "vae/diffusion_pytorch_model.safetensors"
save_file({k.replace("to_q", "query"): v.clone() for k, v in load_file(file).items()}, file)
check(diffusers.AutoencoderKL(), "vae", diffusers.AutoencoderKL.from_pretrained("vae"))

# Each of these resamples its position embedding in its own way.
for name in ("vit_tiny_patch16_224", "flexivit_small"):
    torch.save(timm.create_model(name, depth=1).state_dict(), "vit.pth")
    how = {"pretrained_cfg_overlay": {"file": "vit.pth", "custom_load": False}}
    expected = timm.create_model(name, pretrained=True, depth=1, img_size=64, **how)
    check(timm.create_model(name, depth=1, img_size=64), "vit.pth", expected)

name = "resnet18.a1_in1k"
check(timm.create_model(name), f"hf://timm/{name}", timm.create_model(name, pretrained=True))
"""


@pytest.mark.long
def test_models_of_diffusers_and_timm_equal_those_of_their_loaders(ram, tmp_path):
    variables = os.environ | {"PYTHONPATH": f"{sys.prefix}/zoo", "HF_HUB_OFFLINE": "0"}
    subprocess.run([sys.executable, "-c", VISION], cwd=tmp_path, env=variables, check=True)
