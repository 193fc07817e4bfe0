"""Models of the Hub go in with `init_from`, survive a kill, and come out with `export`.

These tests download the models into the Hub library's cache.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import processes
import pytest
from agents import COMMAND

ZOO = os.pathsep.join(filter(None, [f"{sys.prefix}/zoo", os.environ.get("PYTHONPATH")]))
SMALL = {
    "facebook/dinov2-small": "AutoModel",
    "microsoft/resnet-50": "AutoModelForImageClassification",
    "google-t5/t5-small": "AutoModelForSeq2SeqLM",
}
LARGE = {
    "google-bert/bert-base-uncased": "AutoModelForMaskedLM",
    "FacebookAI/roberta-base": "AutoModelForMaskedLM",
    "distilbert/distilgpt2": "AutoModel",
    "openai/whisper-tiny": "AutoModelForSpeechSeq2Seq",
    "facebook/bart-large-cnn": "AutoModelForSeq2SeqLM",
    "HuggingFaceTB/SmolLM2-135M-Instruct": "AutoModelForCausalLM",
    "google/vit-base-patch16-224": "AutoModelForImageClassification",
    "facebook/detr-resnet-50": "AutoModelForObjectDetection",
    "facebook/wav2vec2-base-960h": "AutoModelForCTC",
}

JOB = """
    import os, signal, sys
    import torch
    import transformers
    import tierkeep

    name, auto, phase = sys.argv[1], getattr(transformers, sys.argv[2]), sys.argv[3]

    def output(model):
        torch.manual_seed(0)
        tokens = torch.tensor([[5, 6, 7, 2]])
        side = 224 if model.config.model_type == "vit" else 56
        shapes = {"pixel_values": (3, side, side), "input_features": (80, 3000)}
        main = model.main_input_name
        inputs = {main: tokens if main == "input_ids" else torch.randn(1, *shapes.get(main, [800]))}
        if model.config.is_encoder_decoder and main != "pixel_values":
            inputs["decoder_input_ids"] = tokens
        return model.eval()(**inputs)[0]

    def check(model):
        weights, expected = torch.load("trained.pt", mmap=True)
        assert not [key for key, t in model.state_dict().items() if not t.equal(weights[key])]
        torch.testing.assert_close(output(model), expected)

    if phase == "exported":
        sys.exit(check(auto.from_pretrained("out")))
    model = auto.from_config(transformers.AutoConfig.from_pretrained(name), dtype=torch.float32)
    state = {"model": model, "optimizer": torch.optim.SGD(model.parameters(), lr=1e-3)}
    with tierkeep.Checkpointer("run", init_from=f"hf://{name}") as ckpt:
        if phase == "resume":
            assert ckpt.restore(state).step == 1
            sys.exit(check(model))
        theirs, info = auto.from_pretrained(name, dtype=torch.float32, output_loading_info=True)
        missing, theirs = set(info["missing_keys"]), theirs.state_dict()
        ckpt.restore(state, strict=not missing)
        differ = {key for key, t in model.state_dict().items() if not t.equal(theirs[key])}
        assert differ <= missing, differ
        output(model).square().mean().backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1)
        state["optimizer"].step()
        assert any(not t.equal(theirs[key]) for key, t in model.named_parameters())
        torch.save((model.state_dict(), output(model)), "trained.pt")
        ckpt.save(1, state).wait("ram", 60)
        os.kill(os.getpid(), signal.SIGKILL)
"""


def round_trip(name, **variables):
    def job(phase, expected):
        auto = (SMALL | LARGE)[name]
        process = processes.python(JOB, name, auto, phase, cwd=Path(folder), **variables)
        code, _, errors = processes.ended(process, 550)
        assert code == expected, errors

    with tempfile.TemporaryDirectory() as folder:  # pytest would keep these gigabytes.
        job("train", -signal.SIGKILL)
        job("resume", 0)
        command = [COMMAND, "export", "run", "--to", "out/"]
        subprocess.run(command, cwd=folder, env=os.environ | variables, check=True)
        job("exported", 0)


@pytest.mark.long
@pytest.mark.parametrize("name", SMALL)
def test_small_real_model_round_trips_through_a_checkpoint(ram, name):
    round_trip(name)


@pytest.mark.long
@pytest.mark.parametrize("name", SMALL | LARGE)
def test_real_model_round_trips_through_a_checkpoint(ram, name):
    # DETR's backbone needs timm.
    round_trip(name, **({"PYTHONPATH": ZOO} if "detr" in name else {}))


@pytest.mark.long
def test_no_model_architecture_is_restored_wrongly_without_an_error():
    script, variables = processes.HERE / "architectures.py", {"PYTHONPATH": ZOO}
    subprocess.run([sys.executable, script], env=os.environ | variables, check=True)
