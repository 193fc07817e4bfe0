"""The callback that `tierkeep run` attaches to scripts that do not know tierkeep.

The scripts are forked with their trainer imported, so they import `sitecustomize` themselves.
`test_attach_launcher` and `test_attach_tools` start the real command.
"""

from __future__ import annotations

import signal
import tempfile
from pathlib import Path
from typing import NamedTuple

import attaching
import processes
import pytest
import torch

import tierkeep
from tierkeep._attach import inputs

HEAD = """
import os, sys, torch
from sys import modules
get = os.environ.get
if get("STARTUP"):
    sys.path.insert(0, get("STARTUP"))
    modules.pop("sitecustomize", None)
    import sitecustomize
rows = list(torch.randn(8, 4, generator=torch.manual_seed(int(get("DATA", 0)))))
torch.manual_seed(int(get("WEIGHTS", 0)))
layers = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Dropout(), torch.nn.Linear(4, 1))
layers.config = type("Config", (), {"name_or_path": get("NAME", "org/base")})()
layers.config.heads = int(get("HEADS", 2))
if get("ALPHA"):
    layers.peft_config = {"a": type("Lora", (), {"lora_alpha": get("ALPHA")})}

def loss(x, step):
    if step == 4 and get("SIGNAL"):
        os.kill(os.getpid(), int(get("SIGNAL")))
    return layers(x).square().mean()
"""
TRAINERS = {
    "transformers": """
from transformers import Trainer, TrainingArguments

class Net(torch.nn.Module):
    def forward(self, x):
        return {"loss": loss(x, trainer.state.global_step)}

def train():
    global trainer
    (net := Net()).layers = layers
    args = TrainingArguments(
        "out", max_steps=8, per_device_train_batch_size=8, learning_rate=0.1, report_to="none"
    )
    trainer, path = Trainer(net, args, train_dataset=[{"x": row} for row in rows]), get("FROM")
    if get("OWN"):
        from tierkeep.transformers import CheckpointCallback
        path = CheckpointCallback(get("OWN")).newest(trainer)
    trainer.train(resume_from_checkpoint=path)
""",
    "lightning": """
import lightning

class Net(lightning.LightningModule):
    def training_step(self, x):
        return loss(x, self.global_step)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 0.1)

def train():
    (net := Net()).layers, callbacks = layers, []
    if get("OWN"):
        from tierkeep.lightning import CheckpointCallback
        callbacks = [CheckpointCallback(get("OWN"))]
    trainer = lightning.Trainer(max_steps=8, callbacks=callbacks, logger=False)
    trainer.fit(net, torch.utils.data.DataLoader(rows, 8))
""",
}
TAIL = """
for _ in range(int(get("TRAINERS", 1))):
    train()
print("weights:", [one.tolist() for one in layers.parameters()])
"""

each_trainer = pytest.mark.parametrize(
    "trainer", ["transformers", pytest.param("lightning", marks=pytest.mark.long)]
)


class Result(NamedTuple):
    code: int | None
    weights: str
    log: str
    reports: set[str]


def start(body: str, run: Path, attached: bool = True, **variables: object) -> Result:
    reports = tempfile.mkdtemp(dir=run.parent)
    if attached:
        variables |= attaching.environment({"destination": str(run)}, reports)
        variables["STARTUP"] = str(variables.pop("PYTHONPATH")).partition(":")[0]
    script = HEAD + TRAINERS.get(body, body) + TAIL
    process = processes.python(script, cwd=run.parent, **{k: str(v) for k, v in variables.items()})
    out, log = process.communicate()
    kinds = {path.name.partition("-")[0] for path in Path(reports).iterdir()}
    return Result(process.returncode, out.partition("weights:")[2], log, kinds)


@each_trainer
def test_stopped_and_finished_jobs_resume(trainer: str, run: Path) -> None:
    # This also leaves a later checkpoint in the trainer's folder, which must not be resumed.
    expected = start(trainer, run, attached=False).weights
    stopped = start(trainer, run, SIGNAL=int(signal.SIGTERM))
    assert (stopped.code, stopped.weights, stopped.reports) == (143, "", {"attached"}), stopped.log
    for step in (5, 8):
        result = start(trainer, run)
        assert (result.code, result.weights) == (0, expected), result.log
        assert result.reports == {"attached", "finished"}
        assert result.log.count(f"resuming from step {step}, saving to {run}") == 1


def test_a_changed_string_among_the_hyperparameters_is_not_shown(run, monkeypatch, caplog):
    import torch

    from tierkeep._attach import inputs

    def described(login):
        model = torch.nn.Identity()
        model.hparams = {"login": login}
        return inputs.of_model(model)

    monkeypatch.setattr("tierkeep._attach.run", lambda: str(run))
    inputs.check(described("hf_first"), described("hf_second"))
    assert "login has changed" in caplog.text and "hf_" not in caplog.text


@each_trainer
def test_other_model_or_data_is_not_resumed(trainer: str, run: Path) -> None:
    expected = start(trainer, run).weights
    for kind, result in {
        "data set": start(trainer, run, DATA=1),
        "model": start(trainer, run, NAME="org/chat", WEIGHTS=1),
    }.items():
        assert result.code == 1 and f"the {kind} has changed" in result.log, result.log
    moved = start(trainer, run, NAME="/moved", HEADS=4)
    assert moved.weights == expected and moved.log.count("has changed") == 1, moved.log
    assert f"the setting heads has changed: {run} has 2, this job has 4" in moved.log
    unseeded = start(trainer, run, WEIGHTS=1, DATA=1, TIERKEEP_CHECK_STATE=0)
    assert unseeded.weights == expected
    assert "data set has changed" in unseeded.log and "model has changed" not in unseeded.log


@each_trainer
def test_other_scale_of_lora_is_not_resumed(trainer: str, run: Path) -> None:
    assert start(trainer, run, ALPHA=4).code == 0
    assert "the adapter has changed" in start(trainer, run, ALPHA=64).log


@each_trainer
def test_second_trainer_does_not_resume_the_first(trainer: str, run: Path) -> None:
    result = start(trainer, run, TRAINERS=2)
    assert result.code == 1 and "second training run" in result.log, result.log
    assert tierkeep.latest_step(run) == 8


@each_trainer
def test_script_keeps_its_own_callback(trainer: str, run: Path) -> None:
    result = start(trainer, run, OWN=run.with_name("own"))
    assert (result.code, result.reports) == (0, {"attached", "finished"}), result.log
    assert f"nothing to {run}" in result.log and not run.exists()
    assert tierkeep.latest_step(run.with_name("own")) == 8


def test_half_written_checkpoint_that_the_tool_passes_is_skipped(run: Path) -> None:
    (run.parent / "out/checkpoint-2").mkdir(parents=True)
    result = start("transformers", run, FROM="out/checkpoint-2")
    assert result.code == 0 and "starting at step 0" in result.log, result.log


def test_data_sets_are_recognised_without_running_their_code() -> None:
    class Rows(torch.utils.data.Dataset[object]):  # Its `__getitem__` raises.
        def __init__(self, rows: torch.Tensor) -> None:
            self.rows, self.cache = rows.numpy(), torch.rand(len(rows)).tolist()

        def __len__(self) -> int:
            return len(self.rows)

    class Encoded(Rows):
        def __init__(self, rows: torch.Tensor) -> None:
            self.rows, self.encodings = range(len(rows)), {"input_ids": rows.tolist()}

    class Files(Rows):
        def __init__(self, rows: torch.Tensor) -> None:
            self.rows = [f"{round(rows[at, 0].item())}.txt" for at in torch.randperm(len(rows))]

    class Chats(Rows):
        def __init__(self, rows: torch.Tensor) -> None:
            texts = [str(round(value)) for value in rows[:, 0].tolist()]
            self.rows = [{"chat": [{"text": text}], "cache": torch.rand(1)} for text in texts]

    rows, data = torch.arange(4000.0).view(-1, 2), torch.utils.data
    for make in (
        Rows,
        Encoded,
        Files,
        Chats,
        lambda x: data.random_split(data.TensorDataset(x) + Rows(x), [0.5, 0.5])[0],
        lambda x: [{"x": row, "handle": object()} for row in x],
    ):
        first, *others = (inputs.of_data(make(x)) for x in (rows, rows - 1e-6, -rows, rows[:-1]))
        assert [other == first for other in others] == [True, False, False]


def test_plain_loop_is_reported_at_its_first_step(run: Path) -> None:
    result = start("torch.optim.SGD(layers.parameters()).step(); os._exit(0)", run)
    assert "--folder" in result.log and result.reports == {"unprotected"}


@each_trainer
def test_stop_signal_that_the_batch_script_ignores_still_stops(trainer: str, run: Path) -> None:
    ignoring = "import signal; signal.signal(signal.SIGUSR1, signal.SIG_IGN)\n" + TRAINERS[trainer]
    stopped = start(ignoring, run, SIGNAL=int(signal.SIGUSR1))
    assert (stopped.code, stopped.weights, tierkeep.latest_step(run)) == (143, "", 5), stopped.log
