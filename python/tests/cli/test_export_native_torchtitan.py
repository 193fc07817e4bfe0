"""Exports of the states that the torchtitan adapter saves. DCP's own save gives the answers.

`attached/test_pretraining_export.py` has the real trainer.
"""

import collections
import enum
import fractions
import os
import pickle

import numpy as np
import pytest
import torch
import torch.distributed.checkpoint as dcp
from exports import assert_equal, export_here, exported, save
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

import tierkeep
from tierkeep._attached import torchtitan
from tierkeep._cli.export import _native_torchtitan, _pickled
from tierkeep._job.managers.run import RECORD
from tierkeep._state import _markers

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:torch.distributed is")]

NATIVE = ("--state", "--format=native")
WEIGHT = torch.arange(6.0).view(2, 3)
ENTRIES = {
    "model": {"embed.weight": WEIGHT, "head.weight": WEIGHT, "norm._extra_state": {"scale": (1,)}},
    "optimizer": {"state.w.step": torch.tensor(3.0), "param_groups.w.betas": (0.9, 0.95)},
    "dataloader": {"version": 1, "dp_rank_0": {"next": 5, "parents": [{"at": 1}, {"at": [2]}]}},
}
Color = enum.Enum("Color", "RED")


class Table(dict):
    pass


class MakesFolder:
    def __init__(self, path):
        self.path = path

    def __reduce__(self):
        return os.mkdir, (self.path,)


def save_attached(run, entries):
    record = {"folder": "checkpoint", "is_native": False, "needs_native": False}
    save(run, {**torchtitan._state(entries, ()), RECORD: record})


def content(folder):
    dcp_to_torch_save(folder, folder.with_suffix(".pt"))
    return torch.load(folder.with_suffix(".pt"), weights_only=False)


def names(folder):
    return dcp.FileSystemReader(folder).read_metadata().state_dict_metadata.keys()


def test_native_export_has_the_keys_and_values_that_dcp_writes(run, tmp_path):
    objects = {
        "bytes": b"raw",
        "long": list(range(1000)),
        "enum": Color.RED,
        "pair": (torch.ones(2), 1),
        "nested": {
            "rng": np.random.RandomState(1).get_state(),
            "ordered": collections.OrderedDict(a=fractions.Fraction(1, 3), b={2: None}),
            "default": collections.defaultdict(list, a=[1]),
            "counter": collections.Counter("aab"),
            "user": collections.UserDict(a=1),
            "own": Table(a=np.float32(2)),
            "deque": collections.deque([{"a": 1}]),
            "list": [{"a": {1}}, np.ones(2)],
            "empty": {"dict": {}, "ordered": collections.OrderedDict(), "list": []},
        },
    }
    entries = {**ENTRIES, "extra": objects}
    save_attached(run, entries)
    model = entries.pop("model")
    dcp.save({**entries, **model}, checkpoint_id=tmp_path / "own")
    folder = exported(run, *NATIVE)
    assert names(folder) == names(tmp_path / "own")
    ours = content(folder)
    theirs = content(tmp_path / "own")
    for name in theirs:
        assert repr(ours[name]) == repr(theirs[name])


def test_large_tensor_is_written_in_chunks(run, monkeypatch):
    monkeypatch.setattr(_native_torchtitan, "_CHUNK_BYTES", 24)
    model = {"rows": torch.arange(15.0).view(5, 3), "wide": torch.arange(16.0).view(2, 8)}
    save_attached(run, {"model": model})
    folder = exported(run, *NATIVE)
    described = dcp.FileSystemReader(folder).read_metadata().state_dict_metadata
    assert [chunk.sizes for chunk in described["rows"].chunks] == [(2, 3), (2, 3), (1, 3)]
    assert [chunk.sizes for chunk in described["wide"].chunks] == [(1, 8), (1, 8)]
    assert_equal(content(folder), model)


def test_keys_inside_the_pickles_of_all_ranks_are_merged():
    ours = {"data": _pickled.opened(pickle.dumps({"seen": {"rank_0": 4}, "epoch": 1}), ())}
    theirs = pickle.dumps({"seen": {"rank_1": 5}, "epoch": 2})
    _native_torchtitan._add_rank(ours, _markers.Mapping("dict", [("data", theirs)], None), ())
    assert ours == {"data": {"seen": {"rank_0": 4, "rank_1": 5}, "epoch": 1}}


def test_export_runs_no_code_from_a_pickle(run, tmp_path):
    made = tmp_path / "made"
    save_attached(run, {**ENTRIES, "extra": {"inner": {"object": MakesFolder(str(made))}}})
    folder = exported(run, *NATIVE)
    assert not made.exists()
    content(folder)
    assert made.exists()


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ({Color.RED: 1}, "cannot write extra/value in torchtitan's format, because a key"),
        (torch.eye(2).to_sparse(), "extra/value in torchtitan's format, because it is stored as"),
    ],
)
def test_value_without_a_known_native_form_is_refused(run, tmp_path, capfd, value, message):
    save_attached(run, {**ENTRIES, "extra": {"value": value}})
    assert export_here(run, f"{tmp_path}/out/", *NATIVE) == 2
    assert message in capfd.readouterr().err
    assert not (tmp_path / "out").exists()


def test_default_export_has_the_released_content_and_weights_that_torchtitan_finds(run, tmp_path):
    save_attached(run, ENTRIES)
    released = exported(run, "--state", "--format=dcp", name="released")
    folder = exported(run, "--state")
    assert names(folder) == names(released) | {"embed.weight", "head.weight"}
    assert names(released) >= {"model.embed.weight", "dataloader.dp_rank_0"}
    assert repr(content(folder)) == repr(content(released))
    assert pickle.loads(content(folder)["optimizer"]["param_groups.w.betas"]) == (0.9, 0.95)
    assert len(os.listdir(folder)) == len(os.listdir(released))

    for state in {"embed.weight": torch.zeros(2, 3)}, {"model.embed.weight": torch.zeros(2, 3)}:
        dcp.load(state, checkpoint_id=folder)
        assert_equal(*state.values(), WEIGHT)
    model = torch.nn.ModuleDict({name: torch.nn.Linear(3, 2, False) for name in ("embed", "head")})
    with tierkeep.Checkpointer(tmp_path / "tuning", init_from=folder) as ckpt:
        ckpt.restore({"model": model}, strict=False)
    assert_equal(model["head"].weight.data, WEIGHT)
