"""`tierkeep export`: what other people's loaders make of it."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

import tierkeep


def export(run: Path, *arguments: object) -> str:
    """What the command says."""
    command = [Path(sys.executable).parent / "tierkeep", "export", run, *map(str, arguments)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stderr


def save(run: Path, state: dict[str, Any]) -> None:
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(state)
        ckpt.save(1, state)


class Wrapper(nn.Module):
    """Names its model's parameters as DistributedDataParallel does."""

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self.module = model


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("wrap", [torch.compile, Wrapper, lambda m: Wrapper(torch.compile(m))])
def test_a_wrapped_model_is_exported_under_the_names_of_the_plain_one(
    run: Path, tmp_path: Path, wrap: Any
) -> None:
    plain = nn.Sequential(nn.Linear(4, 3), nn.Linear(3, 2))
    save(run, {"model": wrap(plain)})
    output = export(run, "--prefix", "model", "--to", tmp_path / "m.pt")
    assert "--keep-names" in output
    fresh = nn.Sequential(nn.Linear(4, 3), nn.Linear(3, 2))
    fresh.load_state_dict(torch.load(tmp_path / "m.pt"))
    assert torch.equal(fresh[0].weight, plain[0].weight)


@pytest.mark.slow
@pytest.mark.parametrize("size", ["5GB", "20kB"])
def test_transformers_opens_an_exported_folder(run: Path, tmp_path: Path, size: str) -> None:
    transformers = pytest.importorskip("transformers")
    config = transformers.GPT2Config(n_layer=2, n_head=2, n_embd=16, vocab_size=99, n_positions=32)
    model = transformers.GPT2LMHeadModel(config).eval()
    save(run, {"model": model, "optim": torch.optim.AdamW(model.parameters())})
    folder = tmp_path / "gpt"
    config.save_pretrained(folder)
    export(run, "--to", folder, "--max-shard-size", size)
    index = folder / "model.safetensors.index.json"
    assert index.exists() == (size == "20kB")
    if index.exists():
        files = set(json.loads(index.read_text())["weight_map"].values())
        assert files == {path.name for path in folder.glob("*.safetensors")}
    loaded = transformers.AutoModelForCausalLM.from_pretrained(folder).eval()
    tokens = torch.arange(20)[None]
    assert torch.equal(loaded(tokens).logits, model(tokens).logits)


def tiny(kind: str) -> Any:
    """A model of transformers that fits in a test, without its weights tied where it may."""
    transformers = pytest.importorskip("transformers")
    torch.manual_seed(0)
    if kind == "gpt2":
        config = transformers.GPT2Config(n_layer=2, n_head=2, n_embd=16, vocab_size=99)
        return transformers.GPT2LMHeadModel(config)
    config = transformers.LlamaConfig(
        hidden_size=16, intermediate_size=32, num_hidden_layers=2, num_attention_heads=2,
        num_key_value_heads=1, vocab_size=99, max_position_embeddings=64,
    )  # fmt: skip
    return transformers.LlamaForCausalLM(config)


@pytest.mark.sample(1)
@pytest.mark.parametrize("kind", ["gpt2", "llama"])
@pytest.mark.parametrize("dtype", [None, "bf16"])
def test_exported_model_has_its_config_and_gives_the_same_logits(
    run: Path, tmp_path: Path, kind: str, dtype: str | None
) -> None:
    transformers = pytest.importorskip("transformers")
    model, tokens = tiny(kind), torch.arange(20)[None]
    optimizer = torch.optim.AdamW(model.parameters())
    state = {"model": torch.compile(model, backend="eager"), "optim": optimizer}
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(state)
        for step in range(1, 3):
            model(tokens, labels=tokens).loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            ckpt.save(step, state)
    model.config.save_pretrained(tmp_path / "base")
    (tmp_path / "base" / "tokenizer.json").write_text("{}")
    (tmp_path / "base" / "model.safetensors").write_text("not to be copied")
    folder = tmp_path / "gpt"
    flags = ["--dtype", dtype] if dtype else []
    export(run, "--to", f"{folder}/", "--config", tmp_path / "base", *flags)
    names = sorted(path.name for path in folder.iterdir())
    assert "tokenizer.json" in names and names.count("model.safetensors") == 1
    loaded = transformers.AutoModelForCausalLM.from_pretrained(folder, dtype="auto").eval()
    assert loaded.dtype == (torch.bfloat16 if dtype else torch.float32)
    wanted = {name: tensor.to(loaded.dtype) for name, tensor in model.state_dict().items()}
    assert all(torch.equal(one, wanted[name]) for name, one in loaded.state_dict().items())
    if dtype is None:
        assert torch.equal(loaded(tokens).logits, model.eval()(tokens).logits)
    # And in again, as the beginning of another run.
    other = tiny(kind).to(loaded.dtype)
    with torch.no_grad():
        for parameter in other.parameters():
            parameter.zero_()
    with tierkeep.Checkpointer(tmp_path / "tuned", init_from=folder) as ckpt:
        ckpt.restore({"model": other})
    assert all(torch.equal(one, wanted[name]) for name, one in other.state_dict().items())


@pytest.mark.system
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can mount a small tmpfs")
def test_export_to_a_full_disk_leaves_no_partial_model(run: Path, tmp_path: Path) -> None:
    save(run, {"model": nn.Linear(4, 3)})
    (tmp_path / "base").mkdir()
    (tmp_path / "base" / "config.json").write_text("{}")
    (tmp_path / "base" / "tokenizer.json").write_text("x" * (2 << 20))
    (tmp_path / "small").mkdir()
    mounted = 'mount -t tmpfs -o size=1m none "$1" && "$2" export "$3" --to "$1/gpt/" --config "$4"'
    listed = f'{mounted}; code=$?; find "$1"; exit $code'
    command = Path(sys.executable).parent / "tierkeep"
    arguments = [tmp_path / "small", command, run, tmp_path / "base"]
    done = subprocess.run(
        ["unshare", "-m", "sh", "-c", listed, "sh", *arguments], capture_output=True, text=True
    )
    assert done.returncode != 0 and "No space left" in done.stderr, done.stderr
    assert done.stdout.split() == [str(tmp_path / "small")]
