"""An exported folder is what `save_pretrained` would write, or the export fails."""

import gc
import json
import os
import weakref
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
import transformers
from exports import (
    SMALL,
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
from torch import nn
from transformers import AutoModelForCausalLM
from versions import needs

import tierkeep
from tierkeep._state.models import _libraries

pytestmark = pytest.mark.slow


def t5():
    config = transformers.T5Config(vocab_size=32, d_model=8, d_kv=4, d_ff=8, num_layers=1)
    return transformers.T5ForConditionalGeneration(config)


def untied():
    model = llama(tie_word_embeddings=True)
    model.lm_head = nn.Linear(16, 32, bias=False)
    return model


def weights(folder):
    return {k: v for file in folder.glob("*.safetensors") for k, v in load_file(file).items()}


MODELS = {
    "experts": mixtral,
    "renamed": lambda: transformers.ViTModel(
        transformers.ViTConfig(**SMALL, image_size=16), add_pooling_layer=False
    ),
    "tied": t5,
    "untied": untied,
}


@pytest.mark.parametrize("kind", MODELS)
def test_exported_folder_matches_save_pretrained(run, tmp_path, kind):
    model = MODELS[kind]()
    save(run, {"model": model})
    ours, theirs = exported(run, "--max-shard-size=8KB"), tmp_path / "theirs"
    model.save_pretrained(theirs)
    assert_equal(weights(ours), weights(theirs))
    for file in theirs.glob("*.json"):
        assert json.loads((ours / file.name).read_text()) == json.loads(file.read_text())
    assert type(model).from_pretrained(ours).dtype == torch.float32


def rearranged(_, state):
    up, down = (state.pop(f"model.layers.0.mlp.{name}_proj.weight") for name in ("up", "down"))
    joined = torch.cat([up, down.T, up.new_zeros(24, 3)], dim=-1)
    return state | {
        "joined": joined,
        "transposed": joined.T[1::3].contiguous(),
        "interleaved": torch.stack([up, down.T], dim=1).flatten(0, 1),
        "rotated": up.view(2, 6, 2, 16).transpose(1, 2).reshape(24, 16),
        "picked": up[:, [5, 0]],
        **{f"rows.{at}.w": up[at : at + 3, :4].T for at in range(3)},
        "reshaped": down.view(4, 4, 24),
    }


@needs("transformers", "5", "weight conversions")
def test_export_reproduces_the_tensor_rearrangements_of_the_library(run, monkeypatch):
    monkeypatch.setattr(transformers.modeling_utils, "revert_weight_conversion", rearranged)
    save(run, {"model": llama()})
    expected = rearranged(None, dict(llama().bfloat16().state_dict()))
    assert_equal(weights(exported(run, "--dtype=bf16")), expected)


@needs("transformers", "5", "weight conversions")
def test_export_is_refused_if_the_library_computes_values_when_saving(run, tmp_path, monkeypatch):
    def negated(_, state):
        return {name: -tensor for name, tensor in state.items()}

    monkeypatch.setattr(transformers.modeling_utils, "revert_weight_conversion", negated)
    save(run, {"model": llama()})
    done = export(run, f"{tmp_path}/out/")
    assert (done.returncode, "aten.neg" in done.stderr) == (2, True)


def test_export_reflects_changes_to_the_model_and_its_config_between_saves(run, monkeypatch):
    state = {"model": (model := llama())}
    with tierkeep.Checkpointer(run, keep_last=3) as ckpt:
        numbers = torch.get_rng_state()
        ckpt.restore(state)
        assert_equal(torch.get_rng_state(), numbers)
        with monkeypatch.context() as patch:
            patch.delattr(_libraries, "layouts")
            model.config.attention_dropout, model.generation_config.eos_token_id = 0.5, 7
            ckpt.save(1, state).wait("disk")
            patch.delattr(_libraries, "model_files")
            ckpt.save(2, state).wait("disk")
        model.resize_token_embeddings(40, mean_resizing=False)
        ckpt.save(3, state)
    opened = AutoModelForCausalLM.from_pretrained(exported(run, "--step=2", name="second"))
    assert (opened.config.attention_dropout, opened.generation_config.eos_token_id) == (0.5, 7)
    assert_same_logits(AutoModelForCausalLM.from_pretrained(exported(run)), model)
    alive = weakref.ref(model)
    del model, state
    gc.collect()
    assert alive() is None


def test_export_reads_a_large_config_from_the_tensor_file(run):
    save(run, {"model": llama(num_labels=12_000)})
    assert len(json.loads((exported(run) / "config.json").read_text())["id2label"]) == 12_000


@pytest.mark.parametrize(
    ("name", "layer", "reason"),
    [
        ("lm_head", nn.Linear(16, 5, bias=False), "lm_head.weight is [5, 16] instead of [32, 16]"),
        ("lm_head", nn.Identity(), "lm_head.weight is missing"),
    ],
)
def test_export_refuses_a_model_that_does_not_match_its_config(run, capfd, name, layer, reason):
    setattr(model := llama(), name, layer)
    save(run, {"model": model})
    assert export_here(run, f"{run.parent}/out/") == 2
    assert reason in capfd.readouterr().err
    assert not (run.parent / "out").exists()
    assert_equal(weights(exported(run, "--raw")), dict(model.state_dict()))


@pytest.mark.parametrize("create", [llama, mixtral])
def test_added_head_and_selected_tensors_are_exported_with_a_warning(run, tmp_path, capfd, create):
    (model := create()).value_head = nn.Linear(16, 1)
    save(run, {"model": model})
    model.save_pretrained(tmp_path / "theirs")
    assert_equal(weights(exported(run)), weights(tmp_path / "theirs"))
    assert "must load them: value_head.bias, value_head.weight" in capfd.readouterr().err
    part = weights(exported(run, "--include=*value_head*", name="head"))
    assert_equal(part, dict(model.value_head.state_dict(prefix="value_head.")))
    assert "only a part of the model" in capfd.readouterr().err


def test_export_finds_a_model_nested_inside_other_modules(run, tmp_path, capfd):
    model = mixtral()
    both = nn.ModuleDict({"student": model, "teacher": llama()})
    save(run, {"model": nn.DataParallel(nn.ModuleDict({"net": model})), "both": both})
    for folder in exported(run), exported(run, "--prefix=both.student", name="student"):
        assert_same_logits(AutoModelForCausalLM.from_pretrained(folder), model)
    assert export_here(run, f"{tmp_path}/out/", "--prefix=both", "--config", folder) == 2
    assert "both.student, both.teacher" in capfd.readouterr().err


def test_export_dtype_leaves_tensors_that_must_stay_in_fp32(run):
    own = nn.Linear(8, 8).half()
    own.register_buffer("router", torch.rand(4))
    save(run, {"model": t5(), "own": own})
    folder = exported(run, "--dtype=f16", "--keep-dtype=shared.*")
    kept = [name for name, tensor in weights(folder).items() if tensor.dtype == torch.float32]
    assert sorted(name.split(".")[-2] for name in kept) == ["shared", "wo", "wo"]
    assert json.loads((folder / "config.json").read_text())["dtype"] == "float16"
    tensors = weights(exported(run, "--dtype=bf16", "--prefix=own", name="own"))
    assert (tensors["router"].dtype, tensors["bias"].dtype) == (torch.float32, torch.bfloat16)


def test_export_config_option_copies_only_model_files(run, tmp_path):
    config = (
        '{"auto_map": {"A": "net_Infinity.Net"}, "top": Infinity, "dtype": "T", "torch_dtype": "T"}'
    )
    wanted = {
        "config.json": f"\ufeff{config}",
        "net_Infinity.py": "from .layers import Layer",
        "layers.py": "",
        "video_preprocessor_config.json": "{}",
        "audio_tokenizer_config.json": "{}",
        "additional_chat_templates/tools.jinja": "",
    }
    others = dict.fromkeys(["train.py", "config_wandb.yaml", "tokenizer_notes.txt"], "")
    base, out = tmp_path / "base", tmp_path / "out"
    (base / "additional_chat_templates").mkdir(parents=True)
    for name, text in (wanted | others).items():
        (base / name).write_text(text)
    save(run, {"model": nn.Linear(2, 2)})
    done = export(run, f"{out}/", "--config", base, "--dtype=bf16", "--json")
    files = {str(file.relative_to(out)) for file in out.rglob("*.*")}
    assert files == set(json.loads(done.stdout)["files"]) == {*wanted, "model.safetensors"}
    assert (out / "config.json").read_text() == config.replace('"T"', '"bfloat16"')
    (base / "config.json").write_text("<html>")
    assert "config.json is not valid" in export(run, f"{out}2/", "--config", base).stderr


def test_saved_config_takes_precedence_and_a_stale_config_file_is_refused(run, tmp_path, capfd):
    llama().config.save_pretrained(tmp_path / "base")
    model = transformers.LlamaForSequenceClassification(llama(num_labels=3).config)
    save(run, {"model": model})
    folder = exported(run, "--config", tmp_path / "base")
    assert_same_logits(type(model).from_pretrained(folder), model)
    assert export_here(run, tmp_path / "base") == 1
    assert "differs from the trained model in id2label" in capfd.readouterr().err


def test_file_name_stored_in_a_checkpoint_cannot_escape_the_export_folder(
    run, tmp_path, monkeypatch
):
    monkeypatch.setattr(_libraries, "model_files", lambda _: {"../outside.json": "{}"})
    save(run, {"model": llama()})
    assert export_here(run, f"{tmp_path}/out/") == 1
    assert not list(tmp_path.glob("out*"))


@pytest.mark.system
def test_export_config_option_accepts_a_hub_model_name(run):
    save(run, {"model": llama()})
    folder = exported(run, "--config=distilbert/distilgpt2")
    assert {"tokenizer.json", "merges.txt"} < set(os.listdir(folder))
    assert_same_logits(AutoModelForCausalLM.from_pretrained(folder), llama())


def test_export_needs_the_rank_option_if_ranks_have_different_weights(run, tmp_path, capfd):
    models = [nn.Linear(4, 4), nn.Linear(4, 4)]

    def train(rank):
        norm = nn.BatchNorm1d(4)
        norm(torch.rand(2, 4))
        state = {"model": models[rank], "norm": norm}
        with tierkeep.Checkpointer(run, rank=rank, world_size=2) as ckpt:
            ckpt.restore(state)
            ckpt.save(1, state)

    with ThreadPoolExecutor(2) as pool:
        list(pool.map(train, range(2)))
    for to, *options in ["out/"], ["out.pt"], ["out.pt", "--state"], ["out/", "--state"]:
        assert export_here(run, f"{tmp_path}/{to}", *options) == 1
        assert "different values for model/bias, model/weight\n" in capfd.readouterr().err
    assert_equal(weights(exported(run, "--rank=1")), dict(models[1].state_dict()))
    exported(run, "--prefix=norm", name="norm")
