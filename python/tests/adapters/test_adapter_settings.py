"""No setting is accepted and ignored: under each adapter and under `tierkeep run`, it has an
effect, is refused, or gets a warning at the start.
"""

import json
import math
import pkgutil
import signal
import types

import pytest
import torch
from adapter_jobs import JOBS, LOSSES, orbax
from folder_jobs import Wrapper, end, write

import tierkeep
from tierkeep._base.settings._table import SETTINGS, VARIABLE, having
from tierkeep._run._saver import Saver
from tierkeep._run._schedule import Schedule
from tierkeep._weights._publish import Publisher

pytestmark = pytest.mark.filterwarnings("ignore")
each_job = pytest.mark.parametrize(
    "job", dict.fromkeys(it for jobs in JOBS.values() for it in jobs)
)

BEST = {"keep_best": 1, "metric": "eval_loss", "mode": "min"}
#: These depend on what the adapter calls. Each has options, and what the job then shows.
EFFECTS = {
    "every": ({"every": 3}, lambda it: it.saved == [3, 6]),
    "every_minutes": ({"every_minutes": 60}, lambda it: it.saved in ([], [6])),
    "disk_bytes_per_day_max": ({"every": "auto", "disk_bytes_per_day_max": 1}, lambda it: it.asked),
    "object_bytes_per_day_max": (
        {"every": "auto", "object_bytes_per_day_max": 1},
        lambda it: it.asked,
    ),
    "keep_best": (BEST | {"keep_last": 2}, lambda it: 2 in it.kept and 3 not in it.kept),
    "keep_last": ({"keep_last": 5, "slots": 1}, lambda it: 2 in it.kept),
    "keep_every": ({"keep_every": 2, "keep_last": 2}, lambda it: 2 in it.kept and 1 not in it.kept),
    "disk_every": ({"disk_every": 3}, lambda it: it.for_disk == [3, 6]),
    "capture": ({"capture": "overlap"}, lambda it: it.may_overlap),
    "stop_signals": ({"stop_signals": ["SIGWINCH"]}, lambda it: it.saved[-1] < 6),
    "init_from": ({"init_from": "weights.pt"}, lambda it: it.weight == 7),
    "resume_from": ({"resume_from": "state.pt", "resume_step": 0}, lambda it: it.weight == 7),
    "publish": ({"publish": "hf://org/model"}, lambda it: 6 in it.sent and it.weight is not None),
}
WITH_OTHERS = {"metric", "mode", "resume_step"}
#: The Checkpointer applies these to every save or start, so an adapter only has to pass them on.
PASSED_ON = {
    "agent": False, "allow_pickle": ["argparse:Namespace"], "attempt_id": "a" * 32, "busy": "skip",
    "check_state": False, "disk": "disk", "disk_replicas": False, "fresh": True, "job": "name",
    "max_failures": 3, "object_bytes_per_second_max": 9, "object_compress": True, "object_every": 2,
    "object_every_minutes": 2, "object_keep_every": 2, "object_keep_hours": 2,
    "object_keep_last": 5, "ram_bytes_max": 9, "ram_dir": "ram", "rank": 1, "ranks": [0],
    "redundancy": "xor:4", "replicas": 2, "replicated": True, "slots": 3,
    "storage_options": {"a": "b"}, "threads": 2, "timeouts_s": {"lock_wait_s": 1}, "world_size": 2,
}  # fmt: skip


def test_every_setting_and_adapter_is_listed():
    assert {*EFFECTS, *WITH_OTHERS, *PASSED_ON} == SETTINGS.keys()
    modules = {it.name for it in pkgutil.iter_modules(tierkeep.__path__) if it.name[0] != "_"}
    assert modules - {"errors", "progress"} == JOBS.keys() - {""}


def observe(job, run, options, caplog, monkeypatch):
    seen = types.SimpleNamespace(
        saved=[], for_disk=[], sent=[], asked=False, may_overlap=False, weight=None
    )
    save, is_scheduled = Saver.save, Schedule.is_scheduled

    def note_save(saver, step, *rest):
        seen.saved.append(step)
        seen.may_overlap = job is orbax or bool(saver.guarded.live())  # JAX needs no guard.
        if (done := save(saver, step, *rest)).is_due_for_disk:
            seen.for_disk.append(step)
        return done

    def note_schedule(*arguments):
        seen.asked = True
        return is_scheduled(*arguments)

    def hook(step):
        if step == 2:
            seen.first_log = caplog.text
            signal.raise_signal(signal.SIGWINCH)

    monkeypatch.setattr(Saver, "save", note_save)
    monkeypatch.setattr(Schedule, "is_scheduled", note_schedule)
    monkeypatch.setattr(Publisher, "send", lambda _, step: seen.sent.append(step))
    handler = signal.getsignal(signal.SIGWINCH)
    try:
        job(run, hook, **options)
    finally:
        signal.signal(signal.SIGWINCH, handler)
    seen.kept = [info.step for info in tierkeep.steps(run) if info.sealed]
    if seen.kept:
        state = tierkeep.load(run)
        seen.weight = state.get("model", {}).get("weight", state.get("model.weight"))
    return seen


@pytest.mark.long
@each_job
@pytest.mark.parametrize("name", EFFECTS)
def test_setting_has_an_effect_or_a_warning(run, tmp_path, caplog, monkeypatch, job, name):
    monkeypatch.chdir(tmp_path)
    weights = {"weight": torch.full((1, 1), 7.0), "bias": torch.zeros(1)}
    torch.save(weights, "weights.pt")
    optimizer = torch.optim.SGD(weights.values(), 0.0)
    torch.save({"model": weights, "optimizer": optimizer.state_dict()}, "state.pt")
    options, has_effect = EFFECTS[name]
    try:
        seen = observe(job, run, options, caplog, monkeypatch)
    except tierkeep.InvalidError as error:
        assert name == "resume_from" and name in str(error)
    else:
        assert bool(has_effect(seen)) != (f"{name} has no effect" in seen.first_log), seen


class Opened(Exception):
    """Carries the options of a Checkpointer."""


@pytest.mark.long
@each_job
def test_other_settings_reach_the_checkpointer_or_are_refused(run, monkeypatch, job):
    def create(_, destination, **options):
        raise Opened(options)

    monkeypatch.setattr(tierkeep.Checkpointer, "__init__", create)
    for name, value in PASSED_ON.items():
        with pytest.raises((Opened, TypeError, tierkeep.InvalidError), match=name) as caught:
            job(run, lambda step: None, **{name: value})
        if caught.type is Opened:
            given = caught.value.args[0][name]
            assert (list(given) if isinstance(given, frozenset) else given) == value, name


@pytest.mark.long
def test_run_reads_each_variable_or_warns(ram, tmp_path):
    variables = {f"TIERKEEP_{name.upper()}" for name in having(VARIABLE)}
    assert len(variables) > 25
    ignored = []
    for name in sorted(variables):
        run, flags = f"file://{tmp_path}/bucket/{name}", ("--disk", tmp_path / "disk")
        invalid = {name: "/proc/no such\n" + 300 * "x"}
        job = Wrapper(run, tmp_path / "out", *flags, command=["true"], **invalid)
        if (job.wait() != 0) == (f"{name} has no effect" in job.log):
            ignored.append(name)
    assert not ignored


@pytest.mark.long
@pytest.mark.parametrize(
    ("metric", "kept"), [("eval_loss", [2, 6]), ("loss", [2, 6]), ("los", [6])]
)
def test_run_ranks_steps_by_the_trainers_log(run, tmp_path, metric, kept):
    options = BEST | {"metric": metric, "keep_last": 1}
    variables = {f"TIERKEEP_{name.upper()}": str(value) for name, value in options.items()}
    job, log = Wrapper(run, tmp_path / "out", **variables), []
    job.started()
    for step, loss in (LOSSES | {1: math.nan}).items():
        log.append(
            {"step": step, "loss": -step} if step == 3 else {"step": step, "eval_loss": loss + 1}
        )
        state = json.dumps({"global_step": step, "log_history": log})
        write(job.folder / f"checkpoint-{step}", {"weights": "w", "trainer_state.json": state})
        job.expect(f"as step {step}")
    end(job)
    assert [info.step for info in tierkeep.steps(run)] == kept
    assert job.log.count("has no eval_los, only eval_loss") == (metric == "los")
