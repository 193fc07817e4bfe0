"""`export --format native` of an attached Orbax manager. Orbax's own step gives the answers."""

import json

import grain
import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest
from exports import export_here, exported, save
from flax import nnx
from orbax.checkpoint import v1
from versions import needs

import tierkeep
from tierkeep._attached.orbax import trees
from tierkeep._job.managers import plan
from tierkeep._job.managers import run as attached

pytestmark = pytest.mark.slow

args = ocp.args
NATIVE = ("--state", "--format=native")
DESCRIBED = {"metrics": {"loss": 0.5}, "custom_metadata": {"scan_layers": True}}


@pytest.fixture
def detach(run):
    """Attaches. After a call of the result, new managers run without tierkeep."""
    patches = pytest.MonkeyPatch()
    patches.setattr(plan, "_of_script", None)
    patches.setattr(attached, "_loaded", {})
    patches.setattr(attached, "_closed_folders", set())
    patches.setenv(plan._OWNER, "0")
    tierkeep.attach(run, every=1)
    yield patches.undo
    patches.undo()
    attached._managers.clear()


@jax.tree_util.register_pytree_node_class
class Unnamed:
    """A node whose children have no keys."""

    def __init__(self, *children):
        self.children = children

    def tree_flatten(self):
        return self.children, None

    @classmethod
    def tree_unflatten(cls, _, children):
        return cls(*children)


def state(value):
    params = {"w": jnp.full((2, 3), value, "bfloat16"), "more": [jnp.full(2, value + 1.0)]}
    return {
        "params": params,
        "optimizer": optax.adamw(0.1).init(params),
        "nnx": nnx.state(nnx.Sequential(nnx.Linear(2, 3, rngs=nnx.Rngs(value)))),
        "key": jax.random.key(value),
        "host": np.arange(3) + value,
        "narrow": jnp.full(2, -value, jnp.int4),
        "plain": [value, value / 2, (jnp.int32(value),)],
        "empty": [None, {}, [], ()],
        "unnamed": Unnamed(jnp.full(2, value)),
    }


def batches(position):
    iterator = iter(grain.MapDataset.range(9).to_iter_dataset())
    for _ in range(position):
        next(iterator)
    return iterator


def assert_same(ours, theirs):
    assert jax.tree.structure(ours) == jax.tree.structure(theirs)
    for one, other in zip(jax.tree.leaves(ours), jax.tree.leaves(theirs), strict=True):
        assert type(one) is type(other)
        assert getattr(one, "dtype", None) == getattr(other, "dtype", None)
        assert np.all(one == other)


def handlers(step):
    return json.loads((step / "_CHECKPOINT_METADATA").read_text())["item_handlers"]


def test_manager_with_one_item_restores_the_export(run, tmp_path, detach):
    with ocp.CheckpointManager(tmp_path / "own") as manager:
        manager.save(3, args=args.StandardSave(state(3)))
    detach()
    folder = exported(run, *NATIVE, name="new/checkpoints")
    with ocp.CheckpointManager(folder) as manager:
        assert manager.latest_step() == 3
        assert_same(manager.restore(3, args=args.StandardRestore(state(0))), state(3))
    with ocp.CheckpointManager(folder) as manager:
        untyped = manager.restore(3)
    assert (untyped["params"]["more"][0].tolist(), untyped["narrow"].dtype) == ([4, 4], jnp.int4)
    assert handlers(folder / "3") == handlers(tmp_path / "own/3")


def test_manager_restores_every_kind_of_item_from_the_export(run, tmp_path, detach):
    options = ocp.CheckpointManagerOptions(best_fn=lambda metrics: metrics["loss"])
    saves = args.Composite(
        state=args.StandardSave(state(3)),
        tree=args.PyTreeSave({"text": "x" * 600, "array": np.ones(2)}),
        config=args.JsonSave({"rate": 0.1}),
        array=args.ArraySave(np.arange(3)),
        key=args.JaxRandomKeySave(jax.random.key(3)),
        numpy=args.NumpyRandomKeySave(np.random.RandomState(3).get_state()),
        data=grain.checkpoint.CheckpointSave(batches(3)),
    )
    with ocp.CheckpointManager(tmp_path / "own", options=options) as manager:
        manager.save(3, args=saves, **DESCRIBED)
    detach()

    def restored(folder):
        wanted = args.Composite(
            state=args.StandardRestore(state(0)),
            tree=args.PyTreeRestore(),
            config=args.JsonRestore(),
            array=args.ArrayRestore(),
            key=args.JaxRandomKeyRestore(),
            numpy=args.NumpyRandomKeyRestore(),
            data=grain.checkpoint.CheckpointRestore(batches(0)),
        )
        with ocp.CheckpointManager(folder, options=options) as manager:
            found = dict(manager.restore(manager.best_step(), args=wanted))
            found["data"] = next(found["data"])
            return found, manager.metrics(3), manager.metadata(3).custom_metadata

    assert_same(restored(exported(run, *NATIVE)), restored(tmp_path / "own"))


def test_manager_without_arrays_restores_the_export(run, tmp_path, detach):
    with ocp.CheckpointManager(tmp_path / "own") as manager:
        manager.save(3, args=args.JsonSave({"rate": 0.1}))
    detach()
    with ocp.CheckpointManager(exported(run, *NATIVE)) as manager:
        assert manager.restore(3) == {"rate": 0.1}


@needs("orbax-checkpoint", "0.12", "the v1 API")
def test_checkpointer_of_v1_loads_the_export(run, tmp_path, detach):
    with v1.training.Checkpointer(tmp_path / "own") as own:
        own.save_checkpointables(3, {"items": state(3), "iter": batches(3)}, **DESCRIBED)
    detach()

    def loaded(folder):
        with v1.training.Checkpointer(folder) as checkpointer:
            found = checkpointer.load_checkpointables(3, {"items": state(0), "iter": batches(0)})
            described = checkpointer.checkpointables_metadata(3)
        return found["items"], next(found["iter"]), described.metrics, described.custom_metadata

    folder = exported(run, *NATIVE)
    assert_same(loaded(folder), loaded(tmp_path / "own"))
    assert handlers(folder / "3") == handlers(tmp_path / "own/3")
    assert sorted(path.name for path in (folder / "3").iterdir()) == sorted(
        path.name for path in (tmp_path / "own/3").iterdir()
    )


def test_export_adds_a_step_to_the_managers_folder_and_replaces_none(run, tmp_path, detach, capfd):
    options = ocp.CheckpointManagerOptions(should_save_fn=lambda step, _: step == 2)
    with ocp.CheckpointManager(tmp_path / "own", options=options) as manager:
        for step in (2, 3):
            manager.save(step, args=args.StandardSave(state(step)))
    detach()
    assert export_here(run, tmp_path / "own", *NATIVE) == 0
    assert export_here(run, tmp_path / "own", *NATIVE) == 1
    assert "own/3 already exists" in capfd.readouterr().err
    with ocp.CheckpointManager(tmp_path / "own") as manager:
        assert manager.all_steps() == [2, 3]
        assert_same(manager.restore(3, args=args.StandardRestore(state(0))), state(3))


def test_default_export_keeps_its_layout_and_names_the_native_format(run, tmp_path, detach, capfd):
    with ocp.CheckpointManager(tmp_path / "own") as manager:
        manager.save(3, args=args.StandardSave({"w": np.ones(2)}))
    detach()
    with ocp.CheckpointManager(exported(run, "--state", "--format=orbax")) as manager:
        assert manager.restore(3).keys() == {"default", "tierkeep:manager", "tierkeep:orbax"}
    assert "--format native" not in capfd.readouterr().err
    exported(run, "--state", name="usual")
    assert "export with --format native" in capfd.readouterr().err


def test_step_of_an_earlier_release_is_exported_with_a_note_on_what_it_lacks(
    run, tmp_path, detach, monkeypatch, capfd
):
    encode = trees.Encoder.encode

    def encode_as_released(encoder, tree):
        stored, text = encode(encoder, tree)
        return stored, json.dumps(
            {k: json.loads(text)[k] for k in ("outline", "keys", "shardings")}
        )

    monkeypatch.setattr(trees.Encoder, "encode", encode_as_released)
    tree = {"layers": {0: jnp.ones(2), 1: jnp.zeros(2)}}
    with ocp.CheckpointManager(tmp_path / "own") as manager:
        manager.save(3, args=args.StandardSave(tree))
    detach()
    with ocp.CheckpointManager(exported(run, *NATIVE)) as manager:
        assert_same(manager.restore(3, args=args.StandardRestore(tree)), tree)
    assert "did not record whether default/layers is a dict" in capfd.readouterr().err


def test_export_reports_that_a_second_manager_has_a_part_of_the_state(run, tmp_path, detach, capfd):
    with (
        ocp.CheckpointManager(tmp_path / "one") as one,
        ocp.CheckpointManager(tmp_path / "two") as two,
    ):
        for manager in (one, two):
            manager.save(3, args=args.StandardSave({"w": np.ones(2)}))
    detach()
    exported(run, *NATIVE)
    assert "the job had a second checkpoint manager" in capfd.readouterr().err


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ((), "has no native format: leave out --format native"),
        (("--include=w",), "leave out --include"),
        (("--rank=0",), "leave out --rank"),
    ],
)
def test_native_format_is_refused_if_it_does_not_apply(run, tmp_path, capfd, options, message):
    save(run, {"w": np.ones(2)})
    assert export_here(run, f"{tmp_path}/out/", *NATIVE, *options) == 2
    assert message in capfd.readouterr().err
    assert not (tmp_path / "out").exists()
