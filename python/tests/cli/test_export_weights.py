"""`export --weights`, and the other cases in which a job would publish more than its parameters."""

import copy
import json
import subprocess

import pytest
import torch
import transformers
from agents import COMMAND
from exports import assert_equal, export, exported, llama, save
from safetensors.torch import load_file, save_file
from torch import nn

import tierkeep
from tierkeep.torch import OptimizerState

pytestmark = pytest.mark.slow


def net():
    return nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 4))


def train(model, optimizer):
    optimizer.zero_grad()
    model(torch.randn(8, 4)).square().mean().backward()
    optimizer.step()


def weights(run, *flags):
    done = export(run, file := run.parent / "weights.safetensors", *flags)
    assert done.returncode == 0, done.stderr
    found = load_file(file)
    file.unlink()
    return found


def test_a_folder_needs_a_choice_between_sets_of_weights(run, tmp_path):
    torch_ema = pytest.importorskip("torch_ema")
    model, other = net(), net()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    mean = torch.optim.swa_utils.AveragedModel(model)
    ema = torch_ema.ExponentialMovingAverage(model.parameters(), 0.5)
    state = {"model": model, "optimizer": optimizer, "a": mean, "b": ema, "ema": other}
    state["trains_it"] = torch.optim.SGD(other.parameters(), 0.1)
    means = []
    with tierkeep.Checkpointer(run, keep_last=9, disk_every=1) as ckpt:
        for step in (1, 2):
            train(model, optimizer)
            mean.update_parameters(model)
            ema.update()
            means.append(mean.module[0].weight.detach().clone())
            ckpt.save(step, state).wait("disk")
    done = export(run, f"{tmp_path}/out/")
    assert done.returncode == 2
    assert "choose --weights a, or --weights b, or --weights model for" in done.stderr
    assert "no weights named" in export(run, f"{tmp_path}/out/", "--weights=ema").stderr
    assert_equal(
        load_file(exported(run, "--weights=model") / "model.safetensors"), model.state_dict()
    )
    assert_equal(weights(run, "--weights=a"), mean.module.state_dict())
    assert_equal(weights(run, "--weights=a", "--average=1,2")["0.weight"], sum(means) / 2)
    ema.copy_to()
    for name in ("b", "b/shadow_params"):  # Only this one is unique after `average_parameters`.
        assert_equal(weights(run, f"--weights={name}"), model.state_dict())


def test_a_copy_gets_the_config_and_the_ties_of_the_model(run):
    model = llama(tie_word_embeddings=True)
    save(run, {"model": model, "ema": (ema := copy.deepcopy(model).apply(halve))})
    opened = transformers.AutoModelForCausalLM.from_pretrained(exported(run, "--weights=ema"))
    assert_equal(opened.state_dict(), ema.state_dict())


def halve(module):
    for param in module.parameters(recurse=False):
        param.data /= 2


@pytest.mark.parametrize(
    ("name", "is_named"),
    [("AdamWScheduleFree", False), ("SGDScheduleFree", True), ("AdamWScheduleFreeReference", True)],
)
def test_a_schedule_free_run_is_exported_as_after_eval(run, name, is_named):
    model = net()
    optimizer = getattr(pytest.importorskip("schedulefree"), name)(model.parameters(), 0.1)
    state = {"model": model, "opt": OptimizerState(model, optimizer) if is_named else optimizer}
    stored, averaged = [], []
    with tierkeep.Checkpointer(run, keep_last=9, disk_every=1) as ckpt:
        for step in (1, 2, 3):
            optimizer.train()
            train(model, optimizer)
            ckpt.save(step, state).wait("disk")
            stored.append(copy.deepcopy(model.state_dict()))
            optimizer.eval()
            averaged.append(copy.deepcopy(model.state_dict()))
        ckpt.save(4, state)
    close = torch.testing.assert_close
    close(weights(run, "--prefix=model", "--step=3"), averaged[2])
    assert_equal(weights(run, "--prefix=model", "--step=3", "--raw"), stored[2])
    assert_equal(weights(run, "--prefix=model"), averaged[2])
    mean = (averaged[1]["2.weight"] + averaged[2]["2.weight"]) / 2
    close(weights(run, "--prefix=model", "--average=2,3")["2.weight"], mean)


def test_the_weights_of_a_save_hook_are_exported_by_name(run, tmp_path):
    from accelerate import Accelerator

    import tierkeep.accelerate

    accelerator = Accelerator(cpu=True)
    model = accelerator.prepare(nn.Linear(2100, 2100))  # It is larger than a chunk.
    ema = {name: tensor + 1 for name, tensor in model.state_dict().items()}
    files = {"copy": model.state_dict(), "head": {"w": torch.ones(2)}}

    def hook(models, _, folder):
        with open(f"{folder}/a.txt", "w") as odd:
            odd.write("x")
        for name, tensors in files.items():
            save_file(tensors, f"{folder}/{name}.safetensors")

    accelerator.register_save_state_pre_hook(hook)
    with tierkeep.accelerate.Keeper(accelerator, run) as keeper:
        keeper.save(1)
        done = export(run, f"{tmp_path}/first/")
        assert done.returncode == 0, done.stderr
        assert "--weights head.safetensors" in done.stderr
        assert "copy" not in done.stderr
        files["ema"] = ema
        keeper.save(2)
    assert export(run, f"{tmp_path}/second/").returncode == 2
    assert_equal(weights(run, "--weights=head.safetensors"), files["head"])
    halves = {name: tensor.bfloat16() for name, tensor in ema.items()}
    assert_equal(weights(run, "--weights=ema.safetensors", "--dtype=bf16"), halves)
    assert "the file ema.safetensors" in subprocess.getoutput(f"{COMMAND} inspect {run}")


def test_generation_settings_of_the_base_survive_a_resume(run, tmp_path):
    llama().save_pretrained(base := tmp_path / "base")
    settings = transformers.GenerationConfig(eos_token_id=[2, 9], bos_token_id=1, num_beams=3)
    settings.save_pretrained(base)
    for step in (1, 2):
        model = llama()
        model.generation_config.bos_token_id = 5
        with tierkeep.Checkpointer(run, init_from=base) as ckpt:
            ckpt.restore(state := {"model": model})
            ckpt.save(step, state)
    settings.bos_token_id = 5
    written = json.loads((exported(run) / "generation_config.json").read_text())
    assert written.items() >= settings.to_diff_dict().items()


def test_generation_settings_pass_unchanged_through_a_chain_of_runs(run, tmp_path):
    llama().save_pretrained(source := tmp_path / "base")
    bias = [[[5], float("-inf")]]
    transformers.GenerationConfig(eos_token_id=[2, 9], sequence_bias=bias).save_pretrained(source)
    for stage in (tmp_path / "first", tmp_path / "second", run):
        model = llama()
        if stage.name == "first":
            model.generation_config.bos_token_id = 5
        with tierkeep.Checkpointer(stage, init_from=source) as ckpt:
            ckpt.restore(state := {"model": model})
            ckpt.save(1, state)
        source = stage
    written = json.loads((exported(run) / "generation_config.json").read_text())
    expected = {"eos_token_id": [2, 9], "bos_token_id": 5, "sequence_bias": bias}
    assert written.items() >= expected.items()


@pytest.mark.parametrize("text", ["", '{"eos_token_id": 2,}', "```\n{}\n```", "[]"])
def test_unreadable_generation_settings_fail_the_export(run, tmp_path, text):
    llama().config.save_pretrained(base := tmp_path / "base")
    (base / "generation_config.json").write_text(text)
    save(run, {"model": llama()})
    done = export(run, f"{tmp_path}/out/", f"--config={base}")
    assert done.returncode == 2
    assert "generation_config.json" in done.stderr


@pytest.mark.parametrize("is_loaded", [True, False])
def test_generation_settings_that_the_script_has_cleared_stay_so(run, tmp_path, is_loaded):
    model = llama()
    model.generation_config.update(do_sample=True, top_p=0.9, repetition_penalty=1.5)
    model.save_pretrained(base := tmp_path / "base")
    model = type(model).from_pretrained(base) if is_loaded else llama()
    model.generation_config.do_sample, model.generation_config.top_p = False, None
    if is_loaded:
        model.generation_config.repetition_penalty = None
    save(run, {"model": model})
    opened = transformers.GenerationConfig.from_pretrained(exported(run, f"--config={base}"))
    assert (opened.top_p, opened.repetition_penalty) == (None, None if is_loaded else 1.5)
