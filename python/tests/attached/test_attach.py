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
from tierkeep._job import inputs

HEAD = """
import json, os, signal, sys, torch
from sys import modules
get = os.environ.get
rate = float(get("RATE", 0.1))
signal.signal(signal.SIGINT, signal.default_int_handler)  # Background jobs ignore it.
if get("BACK"):
    plan = json.loads(get("_TIERKEEP_ATTACH")) | {"rollback_to": get("BACK")}
    os.environ["_TIERKEEP_ATTACH"] = json.dumps(plan)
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
        "out", max_steps=8, per_device_train_batch_size=8, learning_rate=rate, report_to="none",
        save_steps=int(get("SAVE", 500)),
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
        return torch.optim.AdamW(self.parameters(), rate)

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


@pytest.mark.long
def test_list_of_batches_resumes_within_an_epoch(run: Path) -> None:
    body = TRAINERS["transformers"]
    body += "Trainer.get_train_dataloader = lambda _: [{'x': row} for row in rows[:3]]"
    assert start(body, run, SIGNAL=int(signal.SIGTERM)).code == 143
    resumed = start(body, run)
    assert resumed.code == 0 and "resuming from step 5" in resumed.log, resumed.log
    assert resumed.weights == start(body, run, attached=False).weights


@pytest.mark.long
@each_trainer
def test_edit_is_named_and_fails_a_finished_job(trainer: str, run: Path) -> None:
    stopped = start(trainer, run, SIGNAL=int(signal.SIGINT))
    assert (stopped.code, stopped.weights, tierkeep.latest_step(run)) == (130, "", 5), stopped.log
    resumed = start(trainer, run, RATE=0.2)
    assert resumed.code == 0 and "lr 0.1 -> 0.2" in resumed.log, resumed.log
    assert "applied your changed settings" in resumed.log and "put back" not in resumed.log
    finished = start(trainer, run, RATE=0.3)
    assert (finished.code, finished.weights) == (1, "") and "0.2 -> 0.3" in finished.log
    assert start(trainer, run, RATE=0.3, TIERKEEP_CHECK_STATE=0).weights == resumed.weights


@pytest.mark.long
@each_trainer
def test_job_applies_a_new_rate(trainer: str, run: Path) -> None:
    assert start(trainer, run, SIGNAL=int(signal.SIGINT)).code == 130
    saved = tierkeep.load(run, step=5)["model"]
    result = start(trainer, run, RATE=0)
    assert "applied your changed settings" in result.log and "put back" not in result.log
    assert result.weights.strip() == str([one.tolist() for one in saved.values()]), result.log


@pytest.mark.long
@each_trainer
def test_job_goes_back_once_with_the_new_rate(trainer: str, run: Path) -> None:
    first = start(trainer, run, TIERKEEP_EVERY=2, TIERKEEP_KEEP_EVERY=2)
    saved = tierkeep.load(run, step=2)["model"]
    killed = start(trainer, run, BACK=2, RATE=0, SIGNAL=int(signal.SIGKILL), TIERKEEP_EVERY=8)
    assert killed.code == -signal.SIGKILL, killed.log
    for step in (2, 8):
        result = start(trainer, run, BACK=2, RATE=0)
        assert f"resuming from step {step}" in result.log and "put back" not in result.log
        assert result.weights.strip() == str([one.tolist() for one in saved.values()]), result.log
    assert "`tierkeep run --rollback-to 2:2`" in result.log
    again = start(trainer, run, BACK=0, FROM="out/checkpoint-8")
    assert "starting at step 0" in again.log and again.weights == first.weights, again.log


@pytest.mark.long
def test_job_goes_back_to_a_step_that_only_the_trainer_has(run: Path) -> None:
    from safetensors.torch import load_file

    common = {"SAVE": 3, "TIERKEEP_EVERY": 4}
    start("transformers", run, **common)
    named = start("transformers", run, FROM="out/checkpoint-3", **common)
    assert named.code == 1 and "--rollback-to 3`" in named.log, named.log
    saved = load_file(run.parent / "out/checkpoint-3/model.safetensors")
    for step in (3, 8):
        result = start("transformers", run, BACK=3, RATE=0, FROM="out/checkpoint-8", **common)
        assert result.code == 0 and f"resuming from step {step}" in result.log, result.log
        torch.testing.assert_close(dict(tierkeep.load(run)["model"]), saved, rtol=0, atol=0)
    moved = sorted(path.name for path in run.parent.glob("out/abandoned-*"))
    assert moved == ["abandoned-checkpoint-6", "abandoned-checkpoint-8"]


@pytest.mark.slow
@each_trainer
def test_other_model_or_data_is_not_resumed(trainer: str, run: Path) -> None:
    expected = start(trainer, run).weights
    for kind, result in {
        "data set": start(trainer, run, DATA=1),
        "model": start(trainer, run, NAME="org/chat", WEIGHTS=1),
    }.items():
        assert result.code == 1 and f"the {kind} has changed" in result.log, result.log
    assert start(trainer, run, NAME="/moved").weights == expected
    moved = start(trainer, run, NAME="/moved", HEADS=4)
    assert moved.code == 1 and "the only result is the old model" in moved.log, moved.log
    assert f"the setting heads has changed: {run} has 2, this job has 4" in moved.log
    unseeded = start(trainer, run, WEIGHTS=1, DATA=1, TIERKEEP_CHECK_STATE=0)
    assert unseeded.weights == expected
    assert "data set has changed" in unseeded.log and "model has changed" not in unseeded.log


@pytest.mark.long
@each_trainer
def test_other_scale_of_lora_is_not_resumed(trainer: str, run: Path) -> None:
    assert start(trainer, run, ALPHA=4).code == 0
    assert "the adapter has changed" in start(trainer, run, ALPHA=64).log


@each_trainer
def test_second_trainer_does_not_resume_the_first(trainer: str, run: Path) -> None:
    result = start(trainer, run, TRAINERS=2)
    assert result.code == 1 and "second training run" in result.log, result.log
    assert tierkeep.latest_step(run) == 8


@pytest.mark.slow
@each_trainer
def test_script_keeps_its_own_callback(trainer: str, run: Path) -> None:
    result = start(trainer, run, OWN=run.with_name("own"))
    assert (result.code, result.reports) == (0, {"attached", "finished"}), result.log
    assert f"nothing to {run}" in result.log and not run.exists()
    assert tierkeep.latest_step(run.with_name("own")) == 8


@pytest.mark.slow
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


@pytest.mark.long
@each_trainer
def test_stop_signal_that_the_batch_script_ignores_still_stops(trainer: str, run: Path) -> None:
    ignoring = "import signal; signal.signal(signal.SIGUSR1, signal.SIG_IGN)\n" + TRAINERS[trainer]
    stopped = start(ignoring, run, SIGNAL=int(signal.SIGUSR1))
    assert (stopped.code, stopped.weights, tierkeep.latest_step(run)) == (143, "", 5), stopped.log
