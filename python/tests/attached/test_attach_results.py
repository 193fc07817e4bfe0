"""The output folder of an attached trainer, under the real `tierkeep run`."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import textwrap
from pathlib import Path

import processes
import pytest
import torch
from agents import COMMAND
from comparison.starts import STAND_IN
from safetensors.torch import load, load_file

pytestmark = pytest.mark.slow

HEAD = """
import json, os, pathlib, sys, torch
from sys import modules
get = os.environ.get
if get("STARTUP"):
    sys.path.insert(0, get("STARTUP"))
    modules.pop("sitecustomize", None)
    import sitecustomize
torch.manual_seed(0)
rows, out = torch.randn(8, 4), pathlib.Path(get("OUT", "out"))

def after(step):
    if step == 1:
        out.mkdir(exist_ok=True)
        (out / "sample.json").write_text("1")
        (out / "hub.key").write_text("secret")
    if step == 5 and get("SIGNAL"):
        os.kill(os.getpid(), int(get("SIGNAL")))
"""
#: Like ms-swift, it has no final `save_model`. Its first evaluation is the best.
TRAINER = """
from transformers import Trainer, TrainerCallback, TrainingArguments

class Net(torch.nn.Linear):
    def forward(self, x, labels):
        return {"loss": super().forward(x).square().mean()}

class Watch(TrainerCallback):
    def on_step_end(self, args, state, control, **more):
        after(state.global_step)

class Batches:
    def __iter__(self):
        return iter(torch.utils.data.DataLoader(data, 1))

options = dict(
    max_steps=8, eval_strategy="steps", eval_steps=2, save_steps=2, learning_rate=0.01,
    metric_for_best_model="loss", greater_is_better=True, report_to="none",
)
args = TrainingArguments(str(out), **options | json.loads(get("ARGS", "{}")))
data = [{"x": row, "labels": 0} for row in rows]
trainer = Trainer(Net(4, 1), args, train_dataset=data, eval_dataset=data, callbacks=[Watch()])
if get("STREAMS"):
    trainer.get_train_dataloader = Batches
if get("OWN"):
    from tierkeep.transformers import CheckpointCallback
    trainer.train(CheckpointCallback(get("OWN"), every=2).newest(trainer))
else:
    trainer.train()
"""
LIGHTNING = """
import lightning
from lightning.pytorch import callbacks, loggers

class Net(lightning.LightningModule):
    def training_step(self, x):
        after(self.global_step)
        self.log(f"column{self.global_step}", 1.0)
        return self.layer(x).square().mean()

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 0.1)

(net := Net()).layer = torch.nn.Linear(4, 1)
writer = callbacks.ModelCheckpoint(out, "{step}", save_top_k=-1)
logger = loggers.CSVLogger("logs")
trainer = lightning.Trainer(max_steps=8, callbacks=[writer], logger=logger, log_every_n_steps=1)
if get("OWN"):
    from tierkeep.lightning import CheckpointCallback
    trainer.callbacks.append(CheckpointCallback(get("OWN"), every=2))
trainer.fit(net, torch.utils.data.DataLoader(rows, 8))
trainer.save_checkpoint(out / "final.ckpt")
pathlib.Path("notes.txt").write_text("the user edits the project meanwhile")
"""


def start(run: Path, script: str, code: int = 0, *flags: str, **variables: str) -> str:
    """The script is forked with its trainer imported, and gets the environment of a stand-in."""
    pipe = subprocess.PIPE
    command = [
        COMMAND,
        "run",
        variables.get("URL", run),
        *flags,
        "--",
        sys.executable,
        "-IS",
        "-c",
        STAND_IN,
    ]
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, text=True) as launcher:
        given = json.loads(launcher.stdout.readline())
        variables["STARTUP"] = given["PYTHONPATH"].partition(os.pathsep)[0]
        variables["_TIERKEEP_ATTACH"] = given["_TIERKEEP_ATTACH"]
        job = processes.python(HEAD + script, cwd=run.parent, **variables)
        log = job.communicate()[1]
        log += launcher.communicate(f"{job.returncode}\n")[1]
    assert launcher.returncode == code, log
    return log


def stored(run: Path) -> Path:
    shutil.rmtree(to := run.with_name("results"), ignore_errors=True)
    subprocess.run([COMMAND, "restore", run, "--results", "--to", to], check=True)
    return to


def models(folder: Path) -> dict[str, bytes]:
    files = folder.rglob("model.safetensors")
    return {str(file.parent.relative_to(folder)): file.read_bytes() for file in files}


def tensors(files: dict[str, bytes]) -> dict[str, dict[str, torch.Tensor]]:
    return {name: load(content) for name, content in files.items()}


def undisturbed(run: Path, *steps: int) -> dict[str, bytes]:
    assert processes.ended(processes.python(HEAD + TRAINER, cwd=run.parent, OUT="plain"))[0] == 0
    found = models(run.with_name("plain"))
    return {f"checkpoint-{step}": found[f"checkpoint-{step}"] for step in steps}


@pytest.mark.long
@pytest.mark.parametrize("is_wiped", [True, pytest.param(False, marks=pytest.mark.long)])
def test_best_and_last_model_reach_each_new_folder(run: Path, is_wiped: bool) -> None:
    expected = undisturbed(run, 2, 8)
    run.with_name("v0").mkdir()
    for name in ("data.jsonl", "base.pt"):
        (run.with_name("v0") / name).write_text("not the command's")
    start(run, TRAINER, 143, SIGNAL="15", OUT="v0")
    assert os.listdir(stored(run)) == ["sample.json"]
    if is_wiped:
        shutil.rmtree(run.with_name("v0"))
    for name in ("v1", "v2"):
        start(run, TRAINER, OUT=name)
        assert models(run.with_name(name)).items() >= expected.items()
        assert models(results := stored(run)) == expected
        assert sorted(os.listdir(results)) == [*expected, "sample.json"]
        assert (results / "checkpoint-8/optimizer.pt").exists()


@pytest.mark.long
def test_own_callback_keeps_the_best_model_through_a_wipe(run: Path) -> None:
    expected = undisturbed(run, 2, 8)
    start(run, TRAINER + "trainer.save_model()", 143, SIGNAL="15", OWN=str(run))
    shutil.rmtree(run.with_name("out"))
    start(run, TRAINER, OWN=str(run))
    assert models(stored(run)) == expected


@pytest.mark.long
def test_job_without_checkpoints_or_a_data_loader_ends_with_a_model(run: Path) -> None:
    start(run, TRAINER, ARGS='{"save_strategy": "no"}', STREAMS="1")
    assert list(models(stored(run))) == ["tierkeep-model-8"]
    assert not list(run.with_name("out").glob("checkpoint-*"))  # A tool would resume from it.


#: Lists what the script finds after training, and writes more.
PUBLISHES = """
seen = sorted(str(path.relative_to(out)) for path in out.rglob("*") if path.is_file())
pathlib.Path("seen.json").write_text(json.dumps(seen))
os.makedirs(out / "eval")
(out / "eval" / get("REPORT", "first")).write_text("1")
"""
WITHOUT_CHECKPOINTS = '{"save_strategy": "no"}'


def seen(run: Path) -> list[str]:
    return json.loads(run.with_name("seen.json").read_text())


@pytest.mark.long
def test_script_sees_neither_the_exported_model_nor_its_earlier_results(run: Path) -> None:
    hooks = """
class Ends(TrainerCallback):
    def on_train_end(self, *_, **__):
        os.makedirs(out / "end")
        (out / "end/plot").write_text("1")

trainer.add_callback(Ends())
trainer.save_model = lambda *_, **__: os._exit(9)
"""
    script = TRAINER.replace('if get("STREAMS")', hooks + 'if get("STREAMS")') + PUBLISHES
    expected = {"tierkeep-model-8": undisturbed(run, 8)["checkpoint-8"]}
    for report in ("first", "second"):
        assert "NOT" not in start(run, script, ARGS=WITHOUT_CHECKPOINTS, REPORT=report)
        assert set(seen(run)) - {"hub.key"} == {"end/plot", "sample.json"}
        for folder in (run.with_name("out"), stored(run)):
            torch.testing.assert_close(tensors(models(folder)), tensors(expected), rtol=0, atol=0)
            assert set(os.listdir(folder / "eval")) == {"first", report}
        shutil.rmtree(run.with_name("out"))


@pytest.mark.sample(1)
@pytest.mark.parametrize("script", [TRAINER, LIGHTNING], ids=["transformers", "lightning"])
def test_results_outlast_failures_and_more_steps_on_new_machines(run: Path, script: str) -> None:
    for report, (steps, code) in enumerate([(4, 3), (4, 0), (8, 3), (8, 0)]):
        job = script.replace("max_steps=8", f"max_steps={steps}") + PUBLISHES + f"sys.exit({code})"
        start(run, job, code, REPORT=str(report))
        assert "sample.json" in seen(run)
        shutil.rmtree(run.with_name("out"))
    assert sorted(path.name for path in stored(run).rglob("eval/*")) == ["0", "1", "2", "3"]


@pytest.mark.long
def test_file_from_between_two_fits_is_back_during_training(run: Path) -> None:
    stages = """
if not (out / "stage").exists():
    (out / "stage").write_text(str(trainer.global_step))
trainer.fit_loop.epoch_loop.max_steps = 12
trainer.fit(net, torch.utils.data.DataLoader(rows, 8))
"""
    for _ in range(2):
        start(run, LIGHTNING + stages)
        assert (stored(run) / "out/stage").read_text() == "8"
        shutil.rmtree(run.with_name("out"))


@pytest.mark.parametrize(
    "script",
    [TRAINER, LIGHTNING.replace("logger=logger", "logger=False, default_root_dir=out")],
    ids=["transformers", "lightning"],
)
def test_renamed_folder_gets_a_warning(run: Path, script: str) -> None:
    log = start(run, script + "out.rename('published')", ARGS=WITHOUT_CHECKPOINTS)
    assert "final results are NOT stored" in log
    assert not run.with_name("out").exists()
    assert not models(run.with_name("published"))


@pytest.mark.parametrize("has_lora", [False, True])
def test_exported_model_has_the_files_of_save_model(run: Path, has_lora: bool) -> None:
    script = """
import peft, tokenizers, transformers
model = transformers.GPT2LMHeadModel(transformers.GPT2Config(n_embd=8, n_layer=1, n_head=1))
if get("LORA"):
    model = peft.get_peft_model(model, peft.LoraConfig(task_type="CAUSAL_LM"))
words = tokenizers.Tokenizer(tokenizers.models.WordLevel({"a": 0}, "a"))
trainer = transformers.Trainer(
    model,
    transformers.TrainingArguments("out", max_steps=2, save_strategy="no", report_to="none"),
    train_dataset=[{"input_ids": [1, 2], "labels": [1, 2]}],
    processing_class=transformers.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="a"),
)
trainer.train()
trainer.save_model("elsewhere")
"""
    print(start(run, script, LORA="1" * has_lora))
    ours = stored(run) / "tierkeep-model-2"
    theirs = run.with_name("elsewhere")
    assert set(os.listdir(ours)) >= set(os.listdir(theirs)) - {"README.md", "training_args.bin"}
    assert not (ours / "training_args.bin").exists()  # It would hold `hub_token`.
    (file,) = theirs.glob("*.safetensors")
    torch.testing.assert_close(load_file(ours / file.name), load_file(file), rtol=0, atol=0)


@pytest.mark.long
@pytest.mark.parametrize("setup", ["bucket", "disk", "agent"])
def test_last_model_is_exported_from_a_bucket(
    run: Path, setup: str, request: pytest.FixtureRequest
) -> None:
    if setup == "agent":
        request.getfixturevalue("agent")
    flags = [f"--disk={run.with_name('disk')}"] if setup == "disk" else []
    log = start(run, TRAINER, 0, *flags, ARGS=WITHOUT_CHECKPOINTS, URL=run.as_uri())
    assert list(models(stored(run))) == ["tierkeep-model-8"], log


@pytest.mark.long
def test_model_that_cannot_be_exported_gets_a_warning(run: Path) -> None:
    log = start(run, TRAINER + "(out / 'tierkeep-model-8').touch()", ARGS=WITHOUT_CHECKPOINTS)
    assert "the last model is NOT exported" in log


@pytest.mark.long
def test_results_that_cannot_be_stored_fail_the_command(run: Path) -> None:
    run.with_name("out").mkdir()
    with (run.with_name("out") / "final.pt").open("wb"):  # Its writer outlives the command.
        log = start(run, TRAINER + "torch.save(rows, out / 'final.pt')", 1)
    assert "final.pt: still being written" in log and "results are not in the run" in log


@pytest.mark.long
def test_only_the_best_checkpoint_stays_with_a_limit_of_one(run: Path) -> None:
    start(run, TRAINER, 143, SIGNAL="15", ARGS='{"save_total_limit": 1}')
    shutil.rmtree(run.with_name("out"))
    start(run, TRAINER, ARGS='{"save_total_limit": 1}')
    assert models(stored(run)) == undisturbed(run, 2)


@pytest.mark.long
def test_tool_builds_its_model_from_the_last_checkpoint(run: Path) -> None:
    merges = """
if not (out / "model.safetensors").exists():
    (last,) = out.glob("checkpoint-*/model.safetensors")
    (out / "model.safetensors").write_bytes(last.read_bytes())
"""
    found = []
    for steps in (8, 12):
        args = {"max_steps": steps, "save_steps": 100, "metric_for_best_model": None}
        start(run, TRAINER + merges, ARGS=json.dumps(args))
        found.append(models(stored(run)))
        shutil.rmtree(run.with_name("out"))
    assert found[0]["."] == undisturbed(run, 8)["checkpoint-8"]
    assert found[1]["."] == found[1]["checkpoint-12"] != found[0]["."]


@pytest.mark.long
def test_finished_job_that_fails_later_keeps_its_results(run: Path) -> None:
    start(run, TRAINER)
    expected = sorted(stored(run).rglob("*"))
    shutil.rmtree(run.with_name("out"))
    start(run, TRAINER + "sys.exit(3)", 3)
    subprocess.run([COMMAND, "restore", run, "--to", run.with_name("copy")], check=True)
    assert sorted(stored(run.with_name("copy")).rglob("*")) == expected


def test_final_model_in_the_project_is_a_result_and_an_older_model_is_not(run: Path) -> None:
    torch.save({}, run.with_name("other.ckpt"))
    start(run, LIGHTNING + "\ntrainer.save_checkpoint('final.ckpt')\n")
    assert sorted(os.listdir(stored(run))) == ["final.ckpt", "logs", "out"]


@pytest.mark.long
def test_lightning_stores_only_its_own_folders_of_a_project(run: Path) -> None:
    start(run, LIGHTNING, 143, SIGNAL="15")
    for name in ("out", "logs"):
        shutil.rmtree(run.with_name(name))
    assert "notes.txt" in start(run, LIGHTNING)
    results = stored(run)
    assert sorted(os.listdir(results)) == ["logs", "out"]
    assert sorted(os.listdir(results / "out")) == ["final.ckpt", "sample.json", "step=8.ckpt"]
    assert len(list(results.rglob("metrics.csv*"))) == 2


@pytest.mark.long
def test_two_ranks_get_their_models_from_a_bucket(run: Path, ram: Path) -> None:
    def train(signal: str) -> int:
        pipe = subprocess.PIPE
        command = [COMMAND, "run", run.as_uri(), "--", sys.executable, "-IS", "-c", STAND_IN]
        with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True) as launcher:
            given = json.loads(launcher.stdout.readline())
            variables = {
                "STARTUP": given["PYTHONPATH"].partition(os.pathsep)[0],
                "_TIERKEEP_ATTACH": given["_TIERKEEP_ATTACH"],
                "SIGNAL": signal,
                "OUT": str(out),
                "ARGS": '{"use_cpu": true, "ddp_backend": "gloo"}',
            }
            setup = f"import os; os.environ.update({variables}, LOCAL_RANK=os.environ['RANK'])"
            ranks = [processes.ended(one) for one in processes.start(2, setup + HEAD + TRAINER)]
            print(*(log for _, _, log in ranks))
            launcher.communicate(f"{max(abs(code) for code, _, _ in ranks)}\n")
        return launcher.returncode

    out = run.with_name("out")
    assert train("15") == 143
    best = models(out)["checkpoint-2"]
    for _ in range(2):
        for folder in (out, *ram.glob("*/")):
            shutil.rmtree(folder)
        assert train("") == 0
        assert models(out)["checkpoint-2"] == best
        assert models(stored(run)).keys() == {"checkpoint-2", "checkpoint-8"}
        shutil.rmtree(run / "_files")  # As if the machine was lost before the copy.


@pytest.mark.long
@pytest.mark.parametrize("is_installed", [True, False])
def test_results_are_stored_beside_an_agent(
    run: Path, is_installed: bool, request: pytest.FixtureRequest
) -> None:
    agent = str(request.getfixturevalue("agent").socket) if is_installed else "job"
    start(run, TRAINER, 137, SIGNAL="9", TIERKEEP_AGENT=agent)
    shutil.rmtree(run.with_name("out"))
    assert "resuming from step" in start(run, TRAINER, TIERKEEP_AGENT=agent)
    assert models(stored(run)) == undisturbed(run, 2, 8)


@pytest.mark.long
@pytest.mark.parametrize("has_agent", [True, False])
def test_run_that_refuses_files_fails_the_command(
    run: Path, has_agent: bool, request: pytest.FixtureRequest
) -> None:
    if has_agent:
        request.getfixturevalue("agent")
    start(run, TRAINER, 143, SIGNAL="15")
    shutil.rmtree(run / "_files/0")
    (run / "_files/0").mkdir()
    (run / "_files/0/chunks").touch()  # Permissions would not stop root.
    assert "results are not in the run" in start(run, TRAINER, 1)


@pytest.mark.parametrize(
    ("script", "names"),
    [
        (TRAINER, ["checkpoint-2/optimizer.pt", "checkpoint-8/optimizer.pt", "sample.json"]),
        pytest.param(LIGHTNING, ["out/final.ckpt", "out/sample.json"], marks=pytest.mark.long),
    ],
    ids=["transformers", "lightning"],
)
def test_script_with_its_own_callback_has_results(run: Path, script: str, names: list[str]) -> None:
    for _ in range(2):
        assert "NOT" not in start(run, script, OWN=str(run))
        results = stored(run)
        assert [name for name in names if (results / name).exists()] == names
        shutil.rmtree(run.with_name("out"))


@pytest.mark.long
def test_own_callback_has_results_with_ddp_spawn(run: Path) -> None:
    script = LIGHTNING.replace("max_steps=8", "max_steps=2, strategy='ddp_spawn', devices=1")
    classes, _, main = script.partition("(net :=")
    main = "if __name__ == '__main__':\n" + textwrap.indent("(net :=" + main, "    ")
    main = main.replace("trainer.save_checkpoint(", "torch.save(rows, ")
    run.with_name("train.py").write_text(HEAD + classes + main)
    command = [COMMAND, "run", run, "--", sys.executable, "train.py"]
    subprocess.run(command, cwd=run.parent, env=os.environ | {"OWN": str(run)}, check=True)
    assert (stored(run) / "out/final.ckpt").exists()


@pytest.mark.long
def test_own_callback_with_another_run_gets_a_warning(run: Path) -> None:
    assert "output folder is NOT stored" in start(run, TRAINER, OWN=str(run.with_name("own")))


@pytest.mark.long
def test_run_that_is_the_output_folder_is_not_among_its_results(run: Path) -> None:
    start(run, TRAINER, OUT=str(run))
    assert sorted(os.listdir(stored(run))) == ["checkpoint-2", "checkpoint-8", "sample.json"]


@pytest.mark.long
def test_results_of_an_earlier_end_come_with_a_warning(
    run: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    for steps, signal, code in ((2, "", 0), (80, "15", 143), (80, "", 0)):
        args = json.dumps({"max_steps": steps, "save_strategy": "no", "eval_strategy": "no"})
        start(run, TRAINER + "trainer.save_model()", code, ARGS=args, SIGNAL=signal)
        assert "." in models(stored(run))
        assert ("the job finished at step 2," in capfd.readouterr().err) == bool(signal)


@pytest.mark.long
def test_final_model_follows_the_umask_and_a_truncated_one_fails_the_job(run: Path) -> None:
    script = TRAINER + "trainer.save_model()\n"
    start(run, script)
    expected = models(stored(run))
    files = [*run.glob("_files/0/chunks/*"), *run.glob("_files/0/*.json")]
    assert len({file.stat().st_mode for file in files}) == 1
    log = start(run, script + "os.truncate('out/model.safetensors', 99)", 1)
    assert "model.safetensors" in log and "truncated" in log
    assert models(stored(run))["."] == expected["."]


@pytest.mark.long
def test_file_that_the_command_replaces_is_not_logged_as_left_out(run: Path) -> None:
    run.with_name("out").mkdir()
    for name in ("model.safetensors", "data.jsonl"):
        (run.with_name("out") / name).write_text("old")
    log = start(run, TRAINER + "trainer.save_model()")
    assert "(not written by the command): data.jsonl\n" in log


@pytest.mark.long
@pytest.mark.parametrize("is_early", [True, False])
def test_files_of_the_tool_stay_in_the_folder_of_the_last_step(run: Path, is_early: bool) -> None:
    writes = "os.makedirs('out/checkpoint-8', exist_ok=True); open('out/checkpoint-8/a.txt', 'w')\n"
    script = writes + TRAINER if is_early else TRAINER + writes
    start(run, script + "trainer.save_model()", ARGS='{"save_strategy": "no"}')
    assert (run.with_name("out") / "checkpoint-8/a.txt").exists()


@pytest.mark.long
def test_finished_job_keeps_the_model_from_after_its_rollback(run: Path) -> None:
    found = []
    for rate, flags in ((0.1, []), (0.01, ["--rollback-to=0"]), (0.01, ["--rollback-to=0"])):
        args = json.dumps({"save_strategy": "no", "learning_rate": rate})
        start(run, TRAINER, 0, *flags, ARGS=args)
        found.append(list(models(stored(run)).values()))
    assert found[0] != found[1] == found[2]


@pytest.mark.long
@pytest.mark.parametrize(("steps", "flags"), [(8, ["--rollback-to=0"]), (12, [])])
def test_model_of_an_earlier_end_does_not_come_back(
    run: Path, steps: int, flags: list[str]
) -> None:
    script = "def after(step): pass" + TRAINER
    start(run, script + "trainer.save_model()")
    args = json.dumps({"max_steps": steps, "learning_rate": 0.1})
    for end, code in (("sys.exit(3)", 3), ("assert not list(out.glob('model*'))", 0)):
        shutil.rmtree(run.with_name("out"))
        start(run, script + end, code, *flags, ARGS=args)
