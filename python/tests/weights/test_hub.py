"""Models go to the Hugging Face Hub: by the command, and while a training goes on."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch
import transformers
from hub import Hub
from safetensors.torch import load
from torch import nn

import tierkeep

pytestmark = pytest.mark.slow


def export(run: Path, to: str, *more: str) -> subprocess.CompletedProcess[str]:
    command = [Path(sys.executable).parent / "tierkeep", "export", run, "--to", to, *more]
    return subprocess.run(command, capture_output=True, text=True, check=False)


@pytest.mark.long
def test_a_model_is_exported_to_the_hub_and_replaces_the_one_before(run: Path, hub: Hub) -> None:
    model = nn.Linear(4, 3)
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore({"model": model})
        ckpt.save(1, {"model": model})
    done = export(run, "hf://org/model")
    assert done.returncode == 0, done.stderr
    assert f"sent to {hub.url}/org/model/commit/" in done.stdout
    [created] = hub.created
    assert created.get("visibility") == "private" or created["private"]
    files = hub.repositories["org/model"]
    assert torch.equal(load(files["model.safetensors"])["weight"], model.weight)
    # An earlier export had more files.
    files["model-00001-of-00002.safetensors"] = b"old"
    others = ["README.md", "adapter_model.safetensors", "vae/model.safetensors"]
    files.update(dict.fromkeys(others, b"ours"))
    assert export(run, "hf://org/model").returncode == 0
    assert sorted(files) == sorted([*others, "model.safetensors"])
    assert export(run, "hf://org/model", "--help").returncode == 0
    assert "model.safetensors" in files
    assert len(hub.created) == 1


def test_hub_rejection_is_reported(run: Path, hub: Hub) -> None:
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore({"model": nn.Linear(4, 3)})
        ckpt.save(1, {"model": nn.Linear(4, 3)})
    wrong = export(run, "hf://model")
    assert wrong.returncode == 2
    assert "hf://ORGANIZATION/MODEL" in wrong.stderr
    hub.refuses = True
    refused = export(run, "hf://org/model")
    assert refused.returncode == 1
    assert "HF_TOKEN" in refused.stderr


def test_job_publishes_pinned_steps_and_the_last_step_to_the_hub(
    run: Path, hub: Hub, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "tierkeep")
    model = nn.Linear(4, 3)
    state = {"model": model}
    with tierkeep.Checkpointer(run, publish="hf://org/model") as ckpt:
        ckpt.restore(state)
        for step in (1, 2, 3):
            nn.init.constant_(model.weight, step)
            ckpt.save(step, state).wait("disk")
            if step == 1:
                ckpt.pin(step)
    logged = [line for line in caplog.messages if "sent the model of step" in line]
    assert logged == [f"sent the model of step {step} to hf://org/model" for step in (1, 3)]
    sent = load(hub.repositories["org/model"]["model.safetensors"])
    assert torch.equal(sent["weight"], model.weight)


def test_hub_rejection_stops_no_training_and_fails_the_close(
    run: Path, hub: Hub, caplog: pytest.LogCaptureFixture
) -> None:
    hub.refuses = True
    ckpt = tierkeep.Checkpointer(run, publish="hf://org/model")
    ckpt.restore({"model": nn.Linear(4, 3)})
    ckpt.save(1, {"model": nn.Linear(4, 3)})
    with pytest.raises(tierkeep.UnavailableError, match="was not sent to hf://org/model: error: "):
        ckpt.close()
    assert ckpt.last_error is None
    # A state without a model has nothing to send, and a Hub that does not answer is not waited for.
    caplog.clear()
    hub.hangs = True
    for state in ({"net": nn.Linear(4, 3)}, {"model": nn.Linear(4, 3)}):
        with tierkeep.Checkpointer(run, publish="hf://org/model", fresh=True) as ckpt:
            ckpt.restore(state)
            ckpt.save(1, state)
            with pytest.raises(tierkeep.UnavailableError, match="was not sent"):
                ckpt.close(timeout_s=10 if "model" in state else 60)
    logged = [line for line in caplog.messages if "was not sent" in line]
    assert ["no matching tensor" in logged[0], "the training has ended" in logged[1]] == [
        True,
        True,
    ]
    assert f"tierkeep export {run} --step 1 --to hf://org/model" in logged[1]
    with pytest.raises(tierkeep.InvalidError, match="ORGANIZATION"):
        tierkeep.Checkpointer(run, publish="org/model")


def test_transformers_model_is_uploaded_with_its_config(run: Path, hub: Hub) -> None:
    config = transformers.GPT2Config(
        n_layer=1, n_head=2, n_embd=8, vocab_size=32, n_positions=16, bos_token_id=0, eos_token_id=0
    )
    model = transformers.GPT2LMHeadModel(config)
    with tierkeep.Checkpointer(run, publish="hf://org/gpt") as ckpt:
        ckpt.restore({"model": model})
        for step in (1, 2):
            ckpt.save(step, {"model": model})
    folder = run.parent / "model"
    folder.mkdir()
    for name, content in hub.repositories["org/gpt"].items():
        (folder / name).write_bytes(content)
    assert os.path.exists(folder / "config.json")
    again = transformers.AutoModelForCausalLM.from_pretrained(folder)
    tokens = torch.tensor([[1, 2, 3]])
    assert torch.equal(again.eval()(tokens).logits, model.eval()(tokens).logits)
