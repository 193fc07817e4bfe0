"""Orbax's managers with tierkeep beside them, in one process. Orbax itself gives the answers."""

import contextlib
import os
import pickle
import shutil
import signal
import subprocess
import sys
import types

import grain
import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest
from agents import COMMAND
from orbax.checkpoint import v1
from outages import skipping
from versions import needs

import tierkeep
import tierkeep.orbax
from tierkeep._attached import maxtext
from tierkeep._job.managers import plan
from tierkeep._job.managers import run as attached

pytestmark = pytest.mark.slow

args = ocp.args
needs_v1 = needs("orbax-checkpoint", "0.12", "the v1 API")


@pytest.fixture
def start(run, monkeypatch):
    """Each `with start():` is one start of a job that calls `tierkeep.attach`."""

    @contextlib.contextmanager
    def started(back=None, **options):
        with monkeypatch.context() as patches:
            patches.setattr(plan, "_of_script", None)
            patches.setattr(attached, "_loaded", {})
            patches.setattr(attached, "_closed_folders", set())
            patches.setattr("tierkeep._job.launcher.rollback_to", lambda: back)
            patches.setenv(plan._OWNER, "0")
            tierkeep.attach(run, **{"every": 1, **options})
            try:
                yield
            finally:
                attached._managers.clear()
                if attached._run is not None:
                    attached._run.close(None)

    return started


@pytest.fixture
def folder(tmp_path):
    return tmp_path / "orbax"


def old(folder, interval=4, **options):
    options = ocp.CheckpointManagerOptions(should_save_fn=lambda n, _: n % interval == 0, **options)
    return ocp.CheckpointManager(folder, options=options)


def new(folder, interval=4, partial=False):
    context = v1.Context()
    context.pytree.loading.partial_load = partial
    policy = v1.training.save_decision_policies.FixedIntervalPolicy(interval)
    return v1.training.Checkpointer(folder, save_decision_policy=policy, context=context)


def tree(step):
    mesh = jax.sharding.Mesh(jax.devices(), ("x",))
    sharding = jax.sharding.NamedSharding(mesh, jax.sharding.PartitionSpec("x"))
    params = {"w": jax.device_put(np.arange(16, dtype="f4") + step, sharding)}
    return {
        "params": params,
        "optimizer": optax.adam(0.1).init(params),
        "host": [np.full(3, step), {}, None],
        "key": jax.random.key(step),
        "counter": jnp.array(step, "i4"),
        "step": step,
    }


def abstract(dtype="f4", **changes):
    like = jax.tree.map(
        lambda x: ocp.utils.to_shape_dtype_struct(x) if isinstance(x, jax.Array) and x.ndim else x,
        tree(0),
    )
    weights = like["params"]["w"]
    like["params"]["w"] = jax.ShapeDtypeStruct(weights.shape, dtype, sharding=weights.sharding)
    return like | changes


def rows(step):
    iterator = iter(grain.MapDataset.range(100).to_iter_dataset(grain.ReadOptions(0, 0)))
    for _ in range(step):
        next(iterator)
    return iterator


def described(value):
    """Classes, dtypes, shardings and values."""

    def leaf(it):
        if isinstance(it, grain.DatasetIterator):
            return f"at {next(it)}"
        if isinstance(it, jax.Array) and it.ndim:
            return f"{it!r} {getattr(it.sharding, 'spec', None)}"
        return repr(it)

    return repr(jax.tree.map(leaf, dict(value.items())))


def old_items(step):
    return args.Composite(
        state=args.StandardSave(tree(step)),
        plain=args.PyTreeSave(tree(step)),
        info=args.JsonSave({"step": step, "pair": (1, 2)}),
        data=grain.checkpoint.CheckpointSave(rows(step)),
        key=args.JaxRandomKeySave(jax.random.key(step)),
        numpy=args.NumpyRandomKeySave(np.random.RandomState(step).get_state()),
    )


def old_restores(manager):
    half = ocp.checkpoint_utils.construct_restore_args(abstract("bfloat16"))
    on_host = {"params": {"w": ocp.RestoreArgs(restore_type=np.ndarray)}}
    for wanted in [
        {"state": args.StandardRestore(tree(0)), "info": args.JsonRestore()},
        {"state": args.StandardRestore(abstract("bfloat16", counter=0))},
        {"state": args.StandardRestore()},
        {"state": args.StandardRestore(manager.item_metadata(6)["state"])},
        {"plain": args.PyTreeRestore()},
        {"plain": args.PyTreeRestore(abstract(), half)},
        {"plain": args.PyTreeRestore(abstract(step=ocp.PLACEHOLDER))},
        {"plain": args.PyTreeRestore({"params": {"w": 0}}, on_host, partial_restore=True)},
        {"data": grain.checkpoint.CheckpointRestore(rows(0))},
        {"key": args.JaxRandomKeyRestore(), "numpy": args.NumpyRandomKeyRestore()},
    ]:
        yield manager.restore(manager.latest_step(), args=args.Composite(**wanted))
    yield manager.metadata(6).custom_metadata


def new_items(step):
    return {"state": tree(step), "info": {"name": f"step {step}"}, "data": rows(step)}


def new_restores(manager):
    yield manager.load_checkpointables(None, {"state": abstract(), "info": None, "data": rows(0)})
    yield manager.load(manager.latest)
    yield manager.load(6, abstract("bfloat16", counter=0))
    yield manager.load(6, {"params": abstract()["params"] | {"new": np.zeros(1)}})
    yield manager.load(6, manager.metadata().metadata)
    yield manager.metadata(6).custom_metadata


def save_old(manager, step):
    manager.save(step, args=old_items(step), custom_metadata={"at": step})


def save_new(manager, step):
    manager.save_checkpointables_async(step, new_items(step), custom_metadata={"at": step})


@pytest.mark.parametrize(
    ("make", "save", "restores"),
    [
        (old, save_old, old_restores),
        pytest.param(lambda *a: new(*a, partial=True), save_new, new_restores, marks=needs_v1),
    ],
    ids=["v0", "v1"],
)
def test_restores_return_what_orbax_returns(start, folder, tmp_path, caplog, make, save, restores):
    def results(manager):
        found = [described(value) for value in restores(manager)]
        return [*found, [path.name for path in (manager.directory / "6" / "data").glob("*.json")]]

    with make(tmp_path / "alone", 6) as manager:
        save(manager, 6)
    with make(tmp_path / "alone") as manager:
        expected = results(manager)
    with start(), make(folder) as manager:
        for step in range(4, 7):
            save(manager, step)
    with start(), make(folder) as manager:
        assert results(manager) == expected
        assert pickle.loads(pickle.dumps(manager.directory)) == manager.directory
        assert os.listdir(folder) == ["4"]
    assert not [it for it in caplog.records if it.name == "tierkeep" and it.levelname != "INFO"]


def train(manager, last, first=None, rate=1):
    """Adds `rate` to the weights in each step. Returns the step and the weight that it resumed."""
    first = first or manager.latest_step() or 0
    state = {"w": jnp.zeros(2)}
    if first:
        state = manager.restore(first, args=args.StandardRestore(state))
    resumed = first, int(state["w"][0])
    for step in range(first + 1, last + 1):
        state = {"w": state["w"] + rate}
        manager.save(step, args=args.StandardSave(state))
    return resumed


def test_start_takes_the_newer_of_the_two(start, folder):
    for begin, last, resumed in [
        (contextlib.nullcontext, 5, 0),
        (start, 7, 4),
        (start, 10, 7),
        (contextlib.nullcontext, 13, 8),
        (start, 13, 12),
    ]:
        with begin(), old(folder) as manager:
            assert train(manager, last) == (resumed, resumed)


@pytest.mark.parametrize("requested", [4, 5])
def test_training_from_a_requested_step_replaces_later_ones(start, folder, requested):
    with start(keep_every=1), old(folder) as manager:
        train(manager, 7)
    with start(keep_every=1), old(folder) as manager:
        assert train(manager, requested + 1, requested, rate=10) == (requested, requested)
    with start(), old(folder) as manager:
        assert train(manager, 0) == (requested + 1, requested + 10)


def test_abandoned_steps_do_not_return_if_no_save_was_due_after_the_rollback(start, folder):
    with start(), old(folder) as manager:
        train(manager, 7)
    with start(every=100), old(folder, 6) as manager:
        train(manager, 6, 4, rate=10)
    with start(), old(folder) as manager:
        assert train(manager, 0) == (6, 24)


@pytest.mark.parametrize("ours", [4, 9])
def test_restart_skips_native_steps_that_the_script_has_gone_back_from(start, folder, ours):
    with start(), old(folder) as manager:
        train(manager, ours)
    with old(folder) as manager:
        train(manager, 9)
    with start(every=100), old(folder) as manager:
        train(manager, 6, 4, rate=10)
    # Orbax does not save step 8 again.
    for last, resumed in [(8, (5, 14)), (12, (8, 44))]:
        with start(), old(folder) as manager:
            assert max(manager.all_steps()) == resumed[0]
            assert train(manager, last, rate=10) == resumed
    with old(folder) as manager:
        train(manager, 16)
    with start(), old(folder) as manager:
        assert train(manager, 0) == (16, 88)


@needs_v1
def test_new_checkpointer_skips_an_abandoned_native_step(start, folder):
    for loaded, steps in [(None, range(1, 7)), (2, [3])]:
        with start(), new(folder, 2) as checkpointer:
            if loaded:
                checkpointer.load_checkpointables(loaded)
            for step in steps:
                checkpointer.save_checkpointables(step, {"state": {"w": np.full(2, len(steps))}})
    with start(), new(folder, 2) as checkpointer:
        assert checkpointer.latest.step == 3
        assert checkpointer.load_checkpointables()["state"]["w"][0] == 1


@pytest.mark.parametrize(
    ("every", "can_move", "expected"),
    [(2, True, [0, 8, 6, 10]), (2, False, [0, 8, 6, 10]), (5, True, [0, 8, 5, 10])],
    ids=["both have it", "in a bucket", "due only for Orbax"],
)
def test_job_goes_back_from_a_native_step_with_nan(
    start, folder, monkeypatch, every, can_move, expected
):
    monkeypatch.setattr("tierkeep._job.managers.rollback.is_url", lambda _: not can_move)
    starts = []
    for _ in expected:
        with contextlib.suppress(SystemExit), start(every=every), old(folder) as manager:
            first, state = manager.latest_step() or 0, {"w": jnp.zeros(2)}
            starts.append(first)
            if first:
                state = manager.restore(first, args=args.StandardRestore(state))
            for step in range(first + 1, 11):
                if jnp.isnan(state["w"]).any():
                    sys.exit("the loss is NaN")
                state = {"w": state["w"] + (jnp.nan if (first, step) == (0, 8) else 1)}
                manager.save(step, args=args.StandardSave(state))
    assert starts == expected
    assert state["w"][0] == 10
    assert abandoned(folder) == (["8"] if can_move else [])


def test_script_that_does_not_resume_leaves_the_run_alone(start, folder, run, caplog):
    with start(), old(folder) as manager:
        train(manager, 3)
    with start(), old(folder) as manager:
        manager.save(1, args=args.StandardSave({"w": jnp.zeros(2)}))
    assert "has not resumed from it" in caplog.text
    with start(), old(f"{folder}-2") as manager, pytest.raises(ValueError, match="same folder"):
        train(manager, 3)
    assert tierkeep.load(run)["default"]["w"][0] == 3


@needs_v1
@pytest.mark.parametrize("last", [4, 5])
def test_interrupted_native_save_of_the_last_step_is_repeated(start, folder, last):
    def load(manager):
        return manager.load_checkpointables(None, {"state": tree(0), "info": None, "data": rows(0)})

    with start(), new(folder) as manager:
        items = new_items(last)
        if not manager.save_checkpointables(last, items):
            manager.save_checkpointables(last, items, force=True)
    shutil.move(folder / str(last), folder / f"{last}.orbax-checkpoint-tmp")
    with start(), new(folder) as manager:
        load(manager)
    with new(folder) as manager:
        assert described(load(manager)) == described(new_items(last))


def test_final_save_with_other_weights_is_what_a_restart_loads(start, folder):
    with start(), old(folder) as manager:
        train(manager, 3)
        manager.save(3, args=args.StandardSave({"w": jnp.full(2, 99.0)}), force=True)
    with start(), old(folder) as manager:
        assert train(manager, 3) == (3, 99)


def test_steps_that_the_script_has_deleted_do_not_come_back(start, folder):
    with start(), old(folder) as manager:
        train(manager, 6)
    with start(), old(folder) as manager:
        for step in manager.all_steps():
            manager.delete(step)
        assert train(manager, 2, rate=10) == (0, 0)
    with start(), old(folder) as manager:
        assert train(manager, 2) == (2, 20)


def test_retry_within_a_process_resumes_after_a_conversion(start, folder, tmp_path):
    with start():
        with old(tmp_path / "converted") as converter:
            converter.save(0, args=args.StandardSave({"w": jnp.zeros(2)}))
        train(old(folder), 2)
        assert train(old(folder), 3) == (2, 2)


def test_second_stage_is_reported_as_unprotected(start, folder, capsys):
    with start():
        for stage in ("first", "second"):
            with old(folder / stage) as manager:
                assert train(manager, 2) == (0, 0)
    assert "saves NOTHING, because the run belongs to an earlier stage" in capsys.readouterr().err


def test_resumed_step_has_its_metrics(start, folder):
    with start(), old(folder, best_fn=len) as manager:
        manager.save(1, args=args.StandardSave({"w": jnp.zeros(2)}), metrics={"loss": 0.5})
    with start(), old(folder, best_fn=len) as manager:
        assert manager.metrics(manager.latest_step()) == {"loss": 0.5}


def test_target_of_another_model_is_refused(start, folder):
    with start(), old(folder) as manager:
        train(manager, 1)
    with start(), old(folder) as manager:
        for target in ({"w": jnp.zeros(3)}, {"v": jnp.zeros(2)}):
            with pytest.raises(tierkeep.MismatchError):
                manager.restore(1, args=args.StandardRestore(target))


def test_managers_of_pretrained_and_best_weights_do_not_take_the_run(start, folder, tmp_path):
    with old(tmp_path / "pretrained") as base:
        train(base, 8, rate=10)
    for resumed in (0, 3):
        with start(), old(base.directory) as base, old(tmp_path / "best", 1, best_fn=len) as best:
            assert train(base, 0) == (8, 80)
            with old(folder) as manager, old(folder, read_only=True) as reader:
                best.save(resumed, args=args.StandardSave({"w": jnp.zeros(2)}), metrics={})
                assert train(manager, 3) == (resumed, resumed)
                assert reader.latest_step() is None


@pytest.mark.parametrize(("is_named", "resumed"), [(False, [4, 4]), (True, [6, 4])])
def test_two_managers_with_parts_of_the_state_resume_together(start, folder, is_named, resumed):
    options = {"folder": folder / "actor"} if is_named else {}
    with start(**options), old(folder / "actor") as actor, old(folder / "critic") as critic:
        for step in range(1, 7):
            for manager in (actor, critic):
                manager.save(step, args=args.StandardSave({"w": jnp.full(2, step)}))
    with start(**options), old(folder / "actor") as actor, old(folder / "critic") as critic:
        assert [train(actor, 0)[1], train(critic, 0)[1]] == resumed


@pytest.fixture
def job(start, folder):
    """tierkeep keeps every third step, and Orbax every fourth."""

    def trained(last, back=None, rate=1):
        with start(back, every=3, keep_every=3), old(folder) as manager:
            return train(manager, last, rate=rate)

    return trained


def abandoned(folder):
    return sorted(path.name for path in folder.glob("abandoned/[0-9]*"))


@pytest.mark.parametrize("step", [4, *(pytest.param(n, marks=pytest.mark.long) for n in (0, 6))])
def test_rollback_moves_later_native_steps_aside_once(job, folder, step):
    job(9)
    assert job(0, str(step)) == (step, step)
    assert job(9, str(step), rate=10) == (step, step)
    assert job(9, str(step)) == (9, step + 10 * (9 - step))
    assert abandoned(folder) == (["8"] if step else ["4", "8"])
    with old(folder) as manager, old(folder / "abandoned") as aside:
        assert train(manager, 0, first=8) == (8, step + 10 * (8 - step))
        assert train(aside, 0) == (8, 8)


@pytest.mark.parametrize("every", [3, 5])
def test_rollback_to_a_native_step_holds_without_a_new_save_and_the_flag(
    start, folder, caplog, every
):
    def job(last, back=None):
        with start(back, every=every, keep_every=every), old(folder) as manager:
            return train(manager, last)

    job(10)
    assert [job(0, "4"), job(0)] == [(4, 4), (4, 4)]
    assert "starts over" not in caplog.text


@pytest.mark.long
def test_rollback_is_not_repeated_if_the_run_is_lost(job, folder, run, capsys):
    job(9)
    job(9, "4", rate=10)
    subprocess.run([COMMAND, "rm", run], check=True)
    assert job(9, "4") == (8, 44)
    assert "counts only once" in capsys.readouterr().err
    assert job(9, "4:2") == (4, 4)
    assert abandoned(folder) == ["8", "8+"]


@pytest.mark.long
def test_refused_rollback_changes_nothing(job, folder, run, monkeypatch):
    job(9)
    with pytest.raises(tierkeep.CheckpointNotFoundError, match=r"\[3, 4, 6, 8, 9\]"):
        job(9, "5")
    monkeypatch.setattr("tierkeep._job.managers.rollback.is_url", lambda _: True)
    with pytest.raises(tierkeep.InvalidError, match=r"\[8\] in a bucket"):
        job(9, "6")
    assert tierkeep.latest_step(run) == 9
    (folder / "8").rename(folder.with_name("moved"))
    assert [job(9, "6", rate=10) for _ in range(2)] == [(6, 6), (9, 36)]


@pytest.mark.long
def test_rollback_leaves_a_folder_that_the_run_does_not_name(job, folder):
    with old(folder) as manager:
        train(manager, 8)
    with pytest.raises(tierkeep.InvalidError, match="has loaded step 8"):
        job(9, "4")
    (folder / "8").rename(folder.with_name("moved"))
    assert [job(9, "4", rate=10) for _ in range(2)] == [(4, 4), (9, 54)]


@pytest.mark.long
def test_two_managers_go_back_as_the_refusal_advises(start, folder):
    def resumed(back=None):
        with start(back), old(folder / "actor") as actor, old(folder / "critic") as critic:
            firsts = [train(manager, 0)[0] for manager in (actor, critic)]
            for step in range(firsts[0] + 1, 9):
                for manager in (actor, critic):
                    manager.save(step, args=args.StandardSave({"w": jnp.zeros(2)}))
        return firsts

    resumed()
    with pytest.raises(tierkeep.InvalidError, match="several checkpoint managers"):
        resumed("4")
    for name in ("actor", "critic"):
        shutil.rmtree(folder / name / "8")
    assert [resumed(), resumed()] == [[4, 4], [8, 8]]


@pytest.mark.long
def test_rollback_of_the_new_checkpointer(start, folder):
    for back, first, weight in [(None, 0, 1), ("3", 3, 2), ("3", 5, 3)]:
        with start(back, keep_every=3), new(folder) as checkpointer:
            assert getattr(checkpointer.latest, "step", 0) == first
            for step in range(first + 1, 6):
                checkpointer.save_checkpointables(step, {"state": {"w": np.full(2, weight)}})
    with new(folder) as checkpointer:
        assert checkpointer.load_checkpointables(4)["state"]["w"][0] == 2


def test_job_with_the_adapter_keeps_its_own_run(start, folder, run):
    with start(), old(folder) as manager:
        manager.save(4, args=tierkeep.orbax.Save(tree(4)))
    assert tierkeep.latest_step(folder / "tierkeep/default") == 4
    assert tierkeep.latest_step(run) is None


def test_changed_manager_is_refused_before_training(monkeypatch):
    from tierkeep._attached.orbax import manager, v0

    monkeypatch.setattr(ocp.CheckpointManager, "save", lambda self, number: None)
    with pytest.raises(tierkeep.InvalidError, match="has no argument step in save"):
        manager.wrap(ocp.CheckpointManager, "save", v0._save)


SCRIPT = """
import os, signal, sys
import numpy as np
import orbax.checkpoint as ocp
manager = ocp.CheckpointManager(sys.argv[1], options=ocp.CheckpointManagerOptions(100, 1))
first = manager.latest_step() or 0
state = manager.restore(first) if first else {"w": np.zeros(2)}
for step in range(first + 1, 10):
    state["w"] += step
    if step == 9:
        os.kill(os.getpid(), signal.SIGTERM)
    manager.save(step, args=ocp.args.StandardSave(state))
if manager.latest_step() != 9:
    manager.save(9, args=ocp.args.StandardSave(state), force=True)
manager.wait_until_finished()
"""


@pytest.mark.long
def test_command_stops_at_sigterm_and_ends_with_a_native_step(run, folder):
    command = [COMMAND, "run", run, "--", sys.executable, "-c", SCRIPT, folder]
    for code, native in [(128 + signal.SIGTERM, ["1"]), (0, ["1", "9"])]:
        done = subprocess.run(command, capture_output=True, text=True)
        assert done.returncode == code and sorted(os.listdir(folder)) == native, done.stderr
    with old(folder) as manager:
        assert manager.restore(9)["w"][0] == sum(range(10))


@pytest.mark.long
@pytest.mark.parametrize("every", [4, pytest.param(100, marks=pytest.mark.long)])
def test_last_native_step_is_a_result_if_the_run_lacks_it(run, folder, monkeypatch, every):
    monkeypatch.setenv("TIERKEEP_EVERY", str(every))
    script = SCRIPT.replace("(100, 1)", "(3)").replace("step == 9", "False")
    subprocess.run([COMMAND, "run", run, "--", sys.executable, "-c", script, folder], check=True)
    shutil.rmtree(folder)
    subprocess.run([COMMAND, "restore", run, "--results", "--to", folder], check=True)
    with old(folder) as manager:
        assert manager.all_steps() == [9]
        assert manager.restore(9)["w"][0] == sum(range(10))


@pytest.mark.long
@pytest.mark.parametrize(("flags", "last"), [(["--rollback-to=4"], 8), ([], 12)])
def test_native_step_of_an_earlier_end_is_no_result(run, folder, monkeypatch, flags, last):
    monkeypatch.setenv("TIERKEEP_EVERY", "4")
    first = SCRIPT.replace("(100, 1)", "(3)").replace("step == 9", "False")
    second = first.replace("10)", f"{last + 1})").replace("manager.latest_step() != 9", "False")
    for script, more in ((first, []), (second, flags)):
        command = [COMMAND, "run", run, *more, "--", sys.executable, "-c", script, folder]
        subprocess.run(command, check=True)
    shutil.rmtree(folder)
    done = subprocess.run(
        [COMMAND, "restore", run, "--results", "--to", folder], capture_output=True
    )
    assert b"tierkeep export" in done.stderr and not (folder / "9").exists()


@pytest.mark.parametrize("is_input_first", [False, True])
def test_olmo_input_gets_the_resumed_step_or_a_warning(
    start, folder, caplog, monkeypatch, is_input_first
):
    config = types.SimpleNamespace(enable_checkpointing=True, checkpoint_dir=f"{folder}/")
    with start(), old(folder) as manager:
        for step in (4, 5):
            manager.save(step, args=args.StandardSave({"w": np.ones(1)}))
    monkeypatch.setattr(maxtext, "_folders", set())  # As in a new process.
    if is_input_first:
        assert maxtext._olmo_step(lambda _: 4, config) == 4
    with start(), old(folder):
        assert maxtext._olmo_step(lambda _: 4, config) == 5
    assert ("data is repeated" in caplog.text) == is_input_first


def test_only_maxtext_inputs_that_cannot_follow_get_a_warning():
    def warned(step, olmo_step, **settings):
        kinds = ("synthetic", "grain", "olmo_grain", "hf", "tfds", "c4_mlperf", "new")
        configs = (types.SimpleNamespace(dataset_type=kind, **settings) for kind in kinds)
        return {it.dataset_type for it in configs if maxtext.input_warning(it, step, olmo_step)}

    assert warned(5, 5) == {"hf", "tfds", "c4_mlperf", "new"}
    assert warned(5, None) - warned(5, 5) == {"olmo_grain"}
    assert not warned(None, 4)
    remote = {"colocated_python_data_input": True, "enable_single_controller": True}
    assert warned(None, None, **remote) == {"grain"}
    assert not warned(None, None, **remote, grain_use_elastic_iterator=True)


def test_outage_does_not_skip_the_save_for_a_preemption_that_jax_reports(
    run, start, folder, monkeypatch
):
    """Otherwise the other ranks would wait for this one before they exit."""
    monkeypatch.setattr(ocp.multihost, "reached_preemption", lambda step: step == 2)
    with start(), skipping(), pytest.raises(SystemExit), old(folder) as manager:
        for step in (1, 2):
            manager.save(step, args=args.StandardSave(tree(step)))
    assert tierkeep.latest_step(run) == 2
