"""Two ranks under a trainer stop at one saved step, long before `every` is due."""

import re

import attaching
import pytest
from processes import ended, start

import tierkeep

HEAD = """
import os, signal, sys, time, torch
from sys import modules

run, signalled, accumulation, startup = sys.argv[1:]
rank = os.environ["LOCAL_RANK"] = os.environ["RANK"]
os.chdir(os.path.dirname(run))
if startup:
    sys.path.insert(0, startup)
    modules.pop("sitecustomize", None)
    import sitecustomize
rows, signals = list(torch.ones(2000, 1)), [signal.SIGTERM] if rank in signalled else []

def loss(layer, x):
    step = completed() + 1
    print(f"trains {step}", flush=True)
    if step == 12 and signals:
        signal.raise_signal(signals.pop())
    time.sleep(0.02)  # Ranks plan by time. This limits the steps in a plan.
    return layer(x).sum()
"""
TRAINERS = {
    "transformers": """
from transformers import Trainer, TrainingArguments
from tierkeep.transformers import CheckpointCallback

class Net(torch.nn.Linear):
    def forward(self, x):
        return {"loss": loss(super().forward, x)}

args = TrainingArguments(
    "out", max_steps=400, per_device_train_batch_size=1, report_to="none", use_cpu=True,
    ddp_backend="gloo", gradient_accumulation_steps=int(accumulation), disable_tqdm=True,
)
trainer = Trainer(Net(1, 1), args, train_dataset=[{"x": row} for row in rows])
completed = lambda: trainer.state.global_step
trainer.train(None if startup else CheckpointCallback(run).newest(trainer))
trainer.save_model()
""",
    "lightning": """
import lightning
from tierkeep.lightning import CheckpointCallback

class Net(lightning.LightningModule):
    def training_step(self, x):
        return loss(self.layer, x)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)

net = Net()
net.layer = torch.nn.Linear(1, 1)
trainer = lightning.Trainer(
    accelerator="cpu", devices=2, strategy="ddp", max_steps=400, logger=False,
    accumulate_grad_batches=int(accumulation), enable_progress_bar=False,
    callbacks=[] if startup else [CheckpointCallback(run, stop_on_sigterm=True)],
)
completed = lambda: trainer.global_step
trainer.fit(net, torch.utils.data.DataLoader(rows))
torch.save(net.state_dict(), "final.pt")
""",
}


@pytest.mark.long
@pytest.mark.parametrize(
    "trainer", ["transformers", pytest.param("lightning", marks=pytest.mark.long)]
)
@pytest.mark.parametrize(
    ("signalled", "accumulation", "minutes", "is_attached"),
    [
        pytest.param("1", 2, "60", False, marks=pytest.mark.slow),
        pytest.param("0 1", 1, "", False, marks=pytest.mark.long),
        pytest.param("0", 1, "", True, marks=pytest.mark.long),
    ],
)
def test_ranks_stop_before_the_next_scheduled_save(
    run, tmp_path, monkeypatch, trainer, signalled, accumulation, minutes, is_attached
):
    variables = {"TIERKEEP_EVERY": "500"}
    if minutes:
        variables["TIERKEEP_EVERY_MINUTES"] = minutes
    if is_attached:
        variables |= attaching.environment({"destination": str(run)}, str(tmp_path))
    startup = variables.pop("PYTHONPATH", "").partition(":")[0]
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    ranks = start(2, HEAD + TRAINERS[trainer], run, signalled, accumulation, startup)
    results = [ended(rank) for rank in ranks]
    assert [code for code, _, _ in results] == [143, 143], [log for _, _, log in results]
    [saved] = tierkeep.steps(run)
    print(f"stopped after step {saved.step}")
    assert saved.sealed and 12 <= saved.step < 400
    for _, out, _ in results:
        assert len(re.findall(r"trains \d+", out)) == saved.step * accumulation
