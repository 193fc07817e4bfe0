"""`tierkeep export` refuses a model folder that transformers would fill with random weights.

These checkpoints do not describe their models, like those of earlier releases.
"""

import copy

import peft
import pytest
import torch
import transformers
from exports import TOKENS, export, llama, save
from safetensors.torch import load_file
from torch import nn

import tierkeep
from tierkeep._state.models._models import Models
from tierkeep._state.torch import _trained
from tierkeep.torch import training_state

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _without_descriptions(monkeypatch):
    monkeypatch.setattr(Models, "records", lambda _: [])


def lora_config():
    return peft.LoraConfig(r=2, init_lora_weights=False, task_type="CAUSAL_LM")


def lora():
    return peft.get_peft_model(llama(), lora_config()).eval()


def prompt_tuning():
    config = peft.PromptTuningConfig(num_virtual_tokens=2, task_type="CAUSAL_LM")
    return peft.get_peft_model(llama(), config)


def frozen_embedding():
    model = llama()
    model.model.embed_tokens.requires_grad_(False)
    return model


def assert_refused(run, reason, *options):
    folder = run.parent / "folder"
    done = export(run, f"{folder}/", *options)
    assert done.returncode == 2, done.stderr
    assert reason in done.stderr
    assert "save_pretrained" in done.stderr
    assert not folder.exists()


def assert_exported(run, model, *options):
    folder = run.parent / "folder"
    done = export(run, f"{folder}/", *options)
    assert done.returncode == 0, done.stderr
    torch.testing.assert_close(load_file(folder / "model.safetensors"), dict(model.state_dict()))


def parametrized():
    class LowRank(nn.Module):
        def __init__(self, size):
            super().__init__()
            self.lora_A = nn.Parameter(torch.ones(size))

        def forward(self, weight):
            return weight + self.lora_A

    layer = (model := llama()).model.layers[0].self_attn.q_proj
    nn.utils.parametrize.register_parametrization(layer, "weight", LowRank(layer.in_features))
    return model


ADAPTED = {
    "parametrized": parametrized,
    "lora": lora,
    "ia3": lambda: peft.get_peft_model(llama(), peft.IA3Config()),
    "layer_norms": lambda: peft.get_peft_model(llama(), peft.LNTuningConfig()),
    "prompt_tuning": prompt_tuning,
    "adaption_prompt": lambda: peft.get_peft_model(
        llama(), peft.AdaptionPromptConfig(adapter_layers=1, adapter_len=2, task_type="CAUSAL_LM")
    ),
    "injected": lambda: peft.inject_adapter_in_model(lora_config(), llama()),
    "inside_a_module": lambda: nn.ModuleDict({"net": lora()}),
    "adapter_state": lambda: peft.get_peft_model_state_dict(lora()),
}


@pytest.mark.sample(2)
@pytest.mark.parametrize("kind", ADAPTED)
def test_plain_export_of_a_model_with_adapters_is_refused(run, kind):
    save(run, {"model": ADAPTED[kind]()})
    assert_refused(run, "PEFT adapters")


def test_renaming_or_selecting_tensors_does_not_hide_the_adapters(run):
    save(run, {"policy": lora()})
    assert_refused(run, "PEFT adapters", "--prefix=policy", "--rename=base_model.model.=")
    assert_refused(run, "PEFT adapters", "--prefix=policy", "--include=*lora_*")


@pytest.mark.parametrize("make", [frozen_embedding, prompt_tuning])
def test_export_without_the_frozen_parameters_is_refused(run, make):
    save(run, {"nested": training_state(make(), trainable_only=True)})
    assert_refused(run, "trainable_only=True", "--prefix=nested/model")


def test_export_detects_omitted_frozen_weights_in_old_checkpoints_by_hash(run, monkeypatch):
    current = _trained.Base.state_dict
    monkeypatch.setattr(_trained.Base, "state_dict", lambda base: {"sha256": base.sha256})
    save(run, training_state(frozen_embedding(), trainable_only=True))
    assert_refused(run, "trainable_only=True")
    save(run.with_name("complete"), training_state(llama(), trainable_only=True))
    assert_exported(run.with_name("complete"), llama())
    monkeypatch.setattr(_trained.Base, "state_dict", current)
    with tierkeep.Checkpointer(run) as ckpt:
        assert ckpt.restore(training_state(frozen_embedding(), trainable_only=True))


@pytest.mark.sample(1)
@pytest.mark.parametrize("trainable_only", [False, True])
def test_following_the_export_error_advice_gives_the_trained_model(run, tmp_path, trainable_only):
    trained = lora()
    for parameter in trained.parameters():
        if parameter.requires_grad:
            nn.init.normal_(parameter)
    save(run, training_state(trained, trainable_only=trainable_only))
    assert_refused(run, "PEFT adapters")
    assert export(run, tmp_path / "raw.safetensors", "--prefix=model").returncode == 0
    model = lora()
    state = training_state(model, trainable_only=trainable_only)
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(state, read_only=True)
    model.save_pretrained(tmp_path / "adapter", save_embedding_layers=False)
    model.merge_and_unload().save_pretrained(tmp_path / "merged")
    for opened in (
        peft.PeftModel.from_pretrained(llama(), tmp_path / "adapter"),
        transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "merged"),
    ):
        torch.testing.assert_close(opened(TOKENS).logits, trained(TOKENS).logits)


def test_refused_export_uploads_nothing_to_the_hub_and_logs_advice(run, hub, caplog):
    state = {"model": lora()}
    ckpt = tierkeep.Checkpointer(run, publish="hf://org/model")
    ckpt.restore(state)
    ckpt.save(1, state)
    with pytest.raises(tierkeep.UnavailableError):
        ckpt.close()
    (error,) = [line for line in caplog.messages if "was not sent" in line]
    assert "save_pretrained" in error
    assert "To send it" not in error
    done = export(run, "hf://org/model")
    assert (done.returncode, "PEFT adapters" in done.stderr) == (2, True)
    assert not hub.created


def test_a_merged_model_beside_one_with_adapters_is_exported(run):
    adapted = lora()
    merged = copy.deepcopy(adapted).merge_and_unload()
    save(run, training_state(adapted, trainable_only=True, merged=merged))
    assert_exported(run, merged, "--prefix=merged")


def test_a_model_whose_own_names_resemble_those_of_peft_is_exported(run):
    names = ["prompt_encoder", "road_head", "lora_A"]
    model = nn.ModuleDict({name: nn.Linear(2, 2) for name in names})
    model["block"] = nn.ModuleDict({"base_layer": nn.Linear(2, 2), "top_layer": nn.Linear(2, 2)})
    save(run, {"model": model, "model_base": {"sha256": "of a data set"}})
    assert_exported(run, model)


def test_model_saved_without_frozen_weights_is_exportable_once_all_are_unfrozen(run):
    model = frozen_embedding()
    state = training_state(model, trainable_only=True)
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(state)
        ckpt.save(1, state).wait("disk")
        model.requires_grad_(True)
        ckpt.save(2, state)
    assert_refused(run, "trainable_only=True", "--step=1")
    assert_exported(run, model)
