"""Branches, and rollbacks that skip data, get the batches and the weights of a plain job."""

import functools
import json
import random
import shutil
import subprocess
from typing import NamedTuple

import launching
import numpy as np
import ports
import processes
import pytest
import torch
from agents import COMMAND
from seeds import SEED

import tierkeep

#: Without `RUN`, a script does not use tierkeep.
HEAD = """
import json, os, signal, torch
if link := os.environ.get("LINK"):
    import launching
    launching.enter(link)
given = json.loads(os.environ["GIVEN"])
RUN, TOTAL, OPTIONS, BACK = (given[name] for name in ("run", "total", "options", "back"))
RANKS = int(os.environ.get("WORLD_SIZE", 1))
os.chdir(given["folder"])
torch.manual_seed(given["seed"] or 0)
rows = [{"x": torch.tensor(float(n))} for n in range(1, 40 * RANKS + 1)]

def loss_of(weight, step, x):
    print("\\nBATCH", step, *x.tolist(), flush=True)
    if given["seed"] is not None:
        print("\\nNOISE", step, torch.rand(()).item(), flush=True)
    if step == given["kill"]:
        os.kill(os.getpid(), signal.SIGKILL)
    return (weight - x.sum()).square().sum()

def sgd(weights):
    return torch.optim.SGD(weights, given["lr"], momentum=0.5)

class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(1))
"""

SCRIPTS = {
    "loop": """
import itertools, tierkeep
net, loader = Net(), torch.utils.data.DataLoader(rows, 2, shuffle=True)
optimizer = sgd(net.parameters())
steps = zip(range(1, TOTAL + 1), (batch for _ in itertools.count() for batch in loader))
if RUN:
    ckpt = tierkeep.Checkpointer(RUN, **OPTIONS)
    steps = ckpt.loop({"model": net, "optimizer": optimizer}, TOTAL, data=loader, rollback_to=BACK)
for step, batch in steps:
    loss_of(net.weight, step, batch["x"]).backward()
    optimizer.step()
    optimizer.zero_grad()
""",
    "Lightning": """
import lightning, tierkeep.lightning
class Module(Net, lightning.LightningModule):
    def training_step(self, batch):
        return loss_of(self.weight, self.global_step + 1, batch["x"])

    def configure_optimizers(self):
        return sgd(self.parameters())

    def on_train_batch_end(self, *_):
        self.log("late", float(self.global_step))

net, callbacks = Module(), []
if given["trainer"]:
    callbacks.append(lightning.pytorch.callbacks.ModelCheckpoint(f"{RUN}-out", **given["trainer"]))
if RUN and not link:
    callbacks.append(tierkeep.lightning.CheckpointCallback(RUN, rollback_to=BACK, **OPTIONS))
lightning.Trainer(
    max_steps=TOTAL, callbacks=callbacks, accelerator="cpu", devices=RANKS, logger=False,
    enable_checkpointing=bool(given["trainer"]), enable_progress_bar=False,
    enable_model_summary=False,
).fit(net, torch.utils.data.DataLoader(rows, 2, shuffle=True))
""",
    "Accelerate": """
import accelerate, tierkeep.accelerate
accelerator, net = accelerate.Accelerator(cpu=True), Net()
loader = torch.utils.data.DataLoader(rows, 2, shuffle=True)
_, optimizer, loader = accelerator.prepare(net, sgd(net.parameters()), loader)
keeper = RUN and tierkeep.accelerate.Keeper(accelerator, RUN, **OPTIONS)
found = keeper and keeper.restore(rollback_to=BACK)
step = found.step if found else 0
while step < TOTAL:
    is_resumed = found and step == found.step and given["skips_first"]
    for batch in accelerator.skip_first_batches(loader, step % 20) if is_resumed else loader:
        accelerator.backward(loss_of(net.weight, step := step + 1, batch["x"]))
        optimizer.step()
        optimizer.zero_grad()
        accelerator.wait_for_everyone()
        if keeper:
            keeper.step(step)
        if step == TOTAL:
            break
""",
    "Trainer": """
import transformers, tierkeep.transformers
class Model(Net):
    def forward(self, x, return_loss=True):
        step = trainer.state.global_step
        # The first evaluation is the best.
        return {"loss": loss_of(self.weight, step + 1, x) if self.training else x.mean() + step}

args = transformers.TrainingArguments(**dict(
    output_dir=f"{RUN}-out", max_steps=TOTAL, lr_scheduler_type="constant",
    per_device_train_batch_size=2, max_grad_norm=0, use_cpu=True, report_to="none",
    seed=given["seed"] or 42, disable_tqdm=True, ddp_backend="gloo" if RANKS > 1 else None,
) | given["trainer"])
net, path = Model(), None
data = {"train_dataset": rows, "eval_dataset": rows[:1]}
trainer = transformers.Trainer(net, args, optimizers=(sgd([net.weight]), None), **data)
if RUN and not link:
    keeper = tierkeep.transformers.CheckpointCallback(RUN, **OPTIONS)
    path = keeper.newest(trainer, rollback_to=BACK)
trainer.train(resume_from_checkpoint=path)
""",
}
TAIL = 'print("\\nWEIGHT", net.weight.item(), flush=True)'
EPOCH, RATE = 20, 0.0625


class Start(NamedTuple):
    code: int
    #: The first rank's, by step.
    batches: dict
    weight: float | None
    log: str
    noise: dict


def start(way, how, folder, run, total, *, kill=0, back=None, lr=RATE, seed=None, **options):
    """`how` is a number of ranks, or "run" for `tierkeep run`."""
    given = {"folder": str(folder), "run": run and str(folder / run), "total": total}
    given |= {name: options.pop(name, {}) for name in ("trainer", "skips_first")}
    given |= {"kill": kill, "lr": lr, "seed": seed, "back": None, "options": {}}
    variables = {"TIERKEEP_EVERY": "4", "TIERKEEP_KEEP_EVERY": "4"}

    def fork(link):
        python = functools.partial(
            processes.python, HEAD + SCRIPTS[way] + TAIL, LINK=link, GIVEN=json.dumps(given)
        )
        if how != 2:
            return processes.Ranks([python(**variables)])
        group = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(ports.reserve())}
        group |= {"WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "2", "GLOO_SOCKET_IFNAME": "lo"}
        return processes.Ranks([python(RANK=n, LOCAL_RANK=n, **group, **variables) for n in "01"])

    if how == "run" and run:
        named = {"rollback_to": back, **options}.items()
        flags = [f"--{name.replace('_', '-')}={value}" for name, value in named if value]
        code, out, log = launching.run([given["run"], *flags], fork, folder)
    else:
        given |= {"back": back, "options": options}
        code, out, log = processes.ended(fork(""))
    lines = [line.split() for line in out.splitlines() if line.strip()]
    batches = {int(line[1]): [*map(float, line[2:])] for line in lines if line[0] == "BATCH"}
    weight = next((float(line[1]) for line in lines if line[0] == "WEIGHT"), None)
    noise = {int(line[1]): line[2] for line in lines if line[0] == "NOISE"}
    return Start(code, batches, weight, log, noise)


def finished(*arguments, **options):
    result = start(*arguments, **options)
    assert result.code == 0, result.log
    assert "warning" not in "".join(line for line in result.log.splitlines() if "tierkeep" in line)
    return result


def weight_after(batches, rates):
    weight = torch.nn.Parameter(torch.zeros(1))
    optimizer = torch.optim.SGD([weight], RATE, momentum=0.5)
    for batch, optimizer.param_groups[0]["lr"] in zip(batches, rates, strict=True):
        (weight - torch.tensor(batch).sum()).square().sum().backward()
        optimizer.step()
        optimizer.zero_grad()
    return weight.item()


def command(*words):
    return subprocess.run([COMMAND, *words], capture_output=True, text=True, check=True)


def cases(*rows):
    marks = {"slow": pytest.mark.slow, "long": pytest.mark.long}
    rows = [pytest.param(way, how, marks=marks[tier]) for way, how, tier in rows]
    return pytest.mark.parametrize(("way", "how"), rows)


@cases(
    ("loop", 1, "slow"),
    ("loop", "run", "long"),
    ("Lightning", 1, "slow"),
    ("Lightning", 2, "long"),
    ("Lightning", "run", "long"),
    ("Accelerate", 1, "long"),
    ("Accelerate", 2, "slow"),
    ("Trainer", 1, "long"),
    ("Trainer", 2, "long"),
    ("Trainer", "run", "slow"),
)
def test_branch_continues_its_parent_and_outlives_it(ram, tmp_path, way, how):
    job = way, how, tmp_path
    at, total = 4 * random.Random(f"{SEED} {way}").randint(1, 6), 30
    parent = finished(*job, "parent", total)
    files = {path: path.lstat().st_mtime_ns for path in (tmp_path / "parent").rglob("*")}
    branch = {"resume_from": str(tmp_path / "parent"), "resume_step": at}

    if how != 2:
        other = finished(*job, "other", total, lr=RATE / 2, **branch)
        rates = [RATE] * at + [RATE / 2] * (total - at)
        assert other.weight == weight_after(parent.batches.values(), rates)
    first = start(*job, "branch", total, kill=at + 3, **branch)
    assert [*first.batches] == [at + 1, at + 2, at + 3], first.log
    assert files == {path: path.lstat().st_mtime_ns for path in (tmp_path / "parent").rglob("*")}

    tierkeep.remove(tmp_path / "parent")
    shutil.rmtree(tmp_path / "parent-out", ignore_errors=True)
    second = finished(*job, "branch", total, **branch)
    assert second.batches == {step: parent.batches[step] for step in range(at + 2, total + 1)}
    assert second.weight == parent.weight
    for verb in ("ls", "inspect"):
        shown = command(verb, tmp_path / "branch")
        assert f"branch from step {at} of {tmp_path}/parent" in shown.stdout + shown.stderr
        named = json.loads(command(verb, tmp_path / "branch", "--json").stdout)["branch_of"]
        assert named == {"run": str(tmp_path / "parent"), "step": at}


@cases(
    ("loop", 1, "slow"),
    ("loop", "run", "long"),
    ("Lightning", 1, "long"),
    ("Lightning", 2, "long"),
    ("Lightning", "run", "slow"),
    ("Accelerate", 1, "slow"),
    ("Accelerate", 2, "long"),
)
@pytest.mark.parametrize("at", [8, pytest.param(EPOCH, marks=pytest.mark.long)])
def test_skip_leaves_out_its_batches_once_through_two_kills(ram, tmp_path, way, how, at):
    job, total = (way, how, tmp_path), 45
    # Only the loop skips beyond the end of an epoch.
    skip = random.Random(f"{SEED} {way}").randint(1, 11) + EPOCH * (way == "loop")
    plain = [*finished(*job, None, total + skip).batches.values()]
    del plain[at : at + skip]
    finished(*job, "run", at + 6)
    # An Accelerate script derives its epoch from the step, so the skipped steps must count.
    trained, jump = {}, skip * (way == "Accelerate")
    for kill in (at + 1, at + 7, at + 19, 0):  # The first one comes before any save.
        options = {"back": f"{at}:skip={skip}", "skips_first": kill != at + 19}
        result = start(*job, "run", total + jump, kill=kill and kill + jump, **options)
        assert (result.code == 0) == (kill == 0), result.log
        assert "tierkeep: warning" not in result.log
        batches = {step - jump: batch for step, batch in result.batches.items()}
        assert batches == {step: plain[step - 1] for step in batches}, result.log
        trained |= batches
    assert [*trained] == [*range(at + 1, total + 1)]
    assert how == 2 or result.weight == weight_after(plain, [RATE] * total)


EVALUATING = {
    "Trainer": {"eval_strategy": "steps", "eval_steps": 4, "save_steps": 4, "save_total_limit": 1}
    | {"load_best_model_at_end": True},
    "Lightning": {"monitor": "late", "every_n_train_steps": 4, "filename": "checkpoint-{step}"}
    | {"auto_insert_metric_name": False},
}


@cases(("Trainer", 1, "slow"), ("Lightning", 1, "slow"))
def test_branch_has_a_best_model_of_its_own(ram, tmp_path, way, how):
    job, trainer = (way, how, tmp_path), EVALUATING[way]
    finished(*job, "parent", 12, trainer=trainer)
    branch = {"resume_from": str(tmp_path / "parent"), "resume_step": 8}
    if way == "Trainer":
        shared = trainer | {"output_dir": "parent-out"}
        assert "an output_dir of its own" in start(*job, "new", 20, trainer=shared, **branch).log
    shutil.rmtree(tmp_path / "parent-out")
    finished(*job, "branch", 20, trainer=trainer, **branch)
    assert [*tmp_path.glob("branch-out/checkpoint-12*")]
    assert not (tmp_path / "parent-out").exists()


@cases(
    ("loop", 1, "slow"),
    ("loop", "run", "long"),
    ("Lightning", 1, "long"),
    ("Lightning", "run", "long"),
    ("Accelerate", 1, "long"),
    ("Trainer", 1, "long"),
    ("Trainer", "run", "long"),
)
def test_branch_draws_other_numbers_only_if_it_has_another_seed(ram, tmp_path, way, how):
    job, options = (way, how, tmp_path), {"trainer": {"data_seed": 1} if way == "Trainer" else {}}
    parent = finished(*job, "parent", 12, seed=1, **options)
    options |= {"resume_from": str(tmp_path / "parent"), "resume_step": 8}
    same, *others = (finished(*job, f"{seed}", 12, seed=seed, **options) for seed in (1, 2, 3))
    for step in range(9, 13):
        assert same.noise[step] == parent.noise[step]
        assert len({one.noise[step] for one in (parent, *others)}) == 3
        assert all(one.batches[step] == parent.batches[step] for one in others)


@pytest.mark.long
def test_trainer_applies_an_edited_data_seed_at_a_resume(ram, tmp_path):
    job = "Trainer", 1, tmp_path
    plain = finished(*job, None, 24, trainer={"data_seed": 7}).batches
    finished(*job, "run", EPOCH, trainer={"data_seed": 1})
    batches = start(*job, "run", 24, trainer={"data_seed": 7}).batches
    assert batches == {step: plain[step] for step in range(EPOCH + 1, 25)}


@pytest.mark.slow
def test_trainer_takes_a_new_data_seed_at_a_rollback_and_keeps_it(ram, tmp_path):
    job = "Trainer", 1, tmp_path
    plain = finished(*job, None, 24, trainer={"data_seed": 7}).batches
    finished(*job, "run", 12, trainer={"data_seed": 1})
    for kill in (15, 0):
        batches = start(*job, "run", 24, kill=kill, back=8, trainer={"data_seed": 7}).batches
        assert batches == {
            step: plain[step] for step in range(13 - 4 * bool(kill), 1 + (kill or 24))
        }


@cases(("Trainer", 1, "slow"), ("Lightning", 1, "long"), ("Accelerate", 1, "long"))
def test_framework_that_cannot_skip_fails_before_the_first_step(ram, tmp_path, way, how):
    finished(way, how, tmp_path, "run", 12)
    result = start(way, how, tmp_path, "run", 30, kill=99, back=f"8:skip={EPOCH - 8}")
    assert (result.code, result.batches) == (1, {})
    assert "cannot skip the" in result.log


def counted(run, total, *, back=None, **options):
    """The batches that a loop adds to its state. Each is its number."""
    state = {"seen": []}
    loop = {name: options.pop(name) for name in ("epochs", "accumulate") if name in options}
    data = options.pop("data", range(10))
    with tierkeep.Checkpointer(run, **{"every": 2, "keep_every": 2, **options}) as ckpt:
        for _, batch in ckpt.loop(state, total, data=data, rollback_to=back, **loop):
            state["seen"].append(batch)
    return state["seen"]


def test_skip_shortens_a_run_of_epochs_and_may_not_pass_its_end(run):
    how = {"epochs": 2, "accumulate": 4}
    epoch = [[0, 1, 2, 3], [4, 5, 6, 7], [8, 9]]
    assert counted(run, None, **how) == epoch * 2
    with pytest.raises(tierkeep.InvalidError, match="the last epoch ends after 12 batches"):
        counted(run, None, back="2:skip=4", **how)
    for _ in range(2):
        assert counted(run, None, back="2:skip=2", **how) == epoch[:2] + epoch[1:]


@pytest.mark.parametrize("at", [0, 2, 6])
@pytest.mark.parametrize("drops_skip", [False, True])
def test_skip_outlasts_starts_that_save_nothing_and_lack_the_request(run, at, drops_skip):
    counted(run, 6)
    for back in (f"{at}:skip=3", None):
        with tierkeep.Checkpointer(run) as ckpt:
            ckpt.loop({"seen": []}, 7, data=range(10), rollback_to=back)
    expected = [*range(7)] if drops_skip else [*range(at), *range(at + 3, 10)]
    assert counted(run, 7, back=at if drops_skip else None) == expected
    assert counted(run, 8)[-1] == (expected[-1] + 1) % 10


def test_restart_of_a_branch_repeats_the_request_as_it_was_given(run, tmp_path, capfd):
    counted(run, 6)
    branch = {"resume_from": str(run), "resume_step": 4}
    for back in ("4:skip=1", "4:skip=1:2", "4:skip=1"):
        assert counted(tmp_path / "branch", 6, back=back, **branch) == [0, 1, 2, 3, 5, 6]
    log = capfd.readouterr().err
    assert "this request for step 4," in log
    assert "4:skip=1:3" in log


def test_skip_that_cannot_be_carried_out_is_refused(run):
    counted(run, 6)
    for back, options, message in [
        ("2:skip=2", {"data": None}, "does not choose this job's batches"),
        ("2:skip 2", {}, "as in 500:skip=50"),
        ("8:skip=2", {}, "because the run is at step 6.*'6:skip=2'"),
    ]:
        with pytest.raises(tierkeep.InvalidError, match=message):
            counted(run, 9, back=back, **options)
    with tierkeep.Checkpointer(run) as ckpt, pytest.raises(tierkeep.InvalidError, match="skip"):
        ckpt.restore({"seen": []}, rollback_to="2:skip=2")
    assert counted(run, 8) == [*range(8)]
    with pytest.raises(tierkeep.InvalidError, match="the data ends after 4 batches"):
        counted(run.with_name("once"), 9, back="0:skip=5", data=iter(range(4)))


def test_branch_goes_back_to_its_beginning_while_its_parent_has_that(run, caplog):
    counted(run, 6)
    branch = functools.partial(counted, run.with_name("branch"), resume_from=run, resume_step=2)
    assert branch(4, back="2:skip=1") == [0, 1, 3, 4]
    assert not caplog.records
    assert branch(4, back="2:Skip=3") == [0, 1, 5, 6]
    tierkeep.remove(run)
    with pytest.raises(tierkeep.CheckpointNotFoundError, match="resume_from"):
        branch(5, back="2:skip=4")
    assert branch(5, back="2:Skip=3") == [0, 1, 5, 6, 7]
    assert counted(run.with_name("branch"), 6, back="2:Skip=3") == [0, 1, 5, 6, 7, 8]


@pytest.mark.parametrize("steps", [(None, 2), (2, None)])
def test_branch_goes_back_once_with_and_without_its_resume_step(run, steps):
    counted(run, 2)
    for total, step in zip((4, 5), steps, strict=True):
        path = run.with_name("branch")
        seen = counted(path, total, back="2:skip=1", resume_from=run, resume_step=step)
    assert seen == [0, 1, 3, 4, 5]
    assert all(one.in_lineage for one in tierkeep.steps(path)), "the second start has gone back"


def test_branch_onto_another_history_is_refused(run):
    branch, other = run.with_name("branch"), run.with_name("other")
    counted(run, 6), counted(other, 2), counted(branch, 4, resume_from=run, resume_step=2)
    for onto, step, message in [
        (run, 2, "names this run itself.*rollback_to=2"),
        (other, 4, "which no earlier start has named"),
        (branch, 4, "has branched from step 2 "),
    ]:
        with pytest.raises(tierkeep.InvalidError, match=message):
            counted(onto, 8, resume_from=run, resume_step=step)
    for source, step in ((run, 3), (run.with_name("missing"), None)):
        with pytest.raises(tierkeep.CheckpointNotFoundError, match="resume_from"):
            counted(run.with_name("new"), 8, resume_from=source, resume_step=step)
    with (
        tierkeep.Checkpointer(run.with_name("new"), init_from=run) as ckpt,
        pytest.raises(tierkeep.CheckpointNotFoundError, match="resume_step=2"),
    ):
        ckpt.restore({"seen": []}, step=2)
    assert [tierkeep.latest_step(one) for one in (run, other, branch)] == [6, 2, 4]


def test_branch_trains_on_after_a_finished_parent_but_not_from_a_half_step(run):
    for ends, start in ((True, 3), (False, 2)):
        parent = run / f"parent-{ends}"
        with tierkeep.Checkpointer(parent, every=2) as ckpt:
            loop = ckpt.loop({"n": 0}, 9)
            for step in loop:
                if step == 3:
                    if ends:
                        loop.finish()
                    break
        with tierkeep.Checkpointer(run / f"branch-{ends}", resume_from=parent) as ckpt:
            assert [*ckpt.loop({"n": 0}, 5)] == [*range(start + 1, 6)]


@pytest.mark.slow
def test_branch_of_a_running_parent_has_one_of_its_steps(run):
    script = """
import sys, numpy, tierkeep
state = {"w": numpy.zeros(1 << 20)}
ckpt = tierkeep.Checkpointer(sys.argv[1], every=1, disk_every=50, keep_every=50)
for step in ckpt.loop(state, 10**9):
    state["w"] += 1
    if step == 50:
        ckpt.save(step, state).wait("disk")
        print(flush=True)
"""
    parent = processes.python(script, run)
    try:
        parent.stdout.readline()
        for number in range(10):
            state = {"w": np.zeros(1 << 20)}
            with tierkeep.Checkpointer(run.with_name(f"branch-{number}"), resume_from=run) as ckpt:
                step = ckpt.restore(state).step
            assert step > 0
            assert (state["w"] == step).all()
    finally:
        parent.kill()
        processes.ended(parent)
