"""`init_from` of a base model into a PEFT model gives the base's outputs, or an error."""

import subprocess

import peft
import pytest
import torch
import transformers
from agents import COMMAND

import tierkeep
from tierkeep.torch import training_state


def started(run, trainable_only=False, **options):
    config = transformers.LlamaConfig(
        vocab_size=16,
        hidden_size=16,
        intermediate_size=16,
        num_hidden_layers=1,
        num_attention_heads=2,
        tie_word_embeddings=True,
    )
    base, model = (transformers.LlamaForCausalLM(config) for _ in range(2))
    base.save_pretrained(run.with_name("base"))
    model = peft.get_peft_model(model, peft.LoraConfig(r=2, **options))
    with tierkeep.Checkpointer(run, init_from=run.with_name("base")) as ckpt:
        ckpt.restore(training_state(model, trainable_only=trainable_only), strict=False)
    return base, model


def test_peft_copy_of_a_tied_output_layer_is_initialized_from_the_base_model(run):
    base, model = started(run, modules_to_save=["lm_head"])
    tokens = torch.arange(8)[None]
    assert torch.equal(model(tokens).logits, base(tokens).logits)


@pytest.mark.parametrize(
    ("option", "value"),
    [
        ("use_dora", True),
        ("init_lora_weights", "pissa"),
        ("trainable_token_indices", [1]),
        ("trainable_only", True),
    ],
)
def test_peft_options_that_would_leave_weights_uninitialized_are_refused(run, option, value):
    with pytest.raises(tierkeep.MismatchError, match=option):
        started(run, **{option: value})


@pytest.mark.slow
def test_exported_adapter_names_its_base_model_even_after_a_resume(run):
    base, model = started(run)
    again = peft.get_peft_model(type(base)(base.config), peft.LoraConfig(r=2))
    for step, live in (1, model), (2, again):
        with tierkeep.Checkpointer(run) as ckpt:
            ckpt.restore(state := training_state(live))
            ckpt.save(step, state)
    subprocess.run([COMMAND, "export", run, "--to", f"{run}-adapter/"], check=True)
    config = peft.PeftConfig.from_pretrained(f"{run}-adapter")
    assert config.base_model_name_or_path == str(run.with_name("base"))
