"""Whatever a checkpoint names, a load calls and imports only what is on the list."""

import collections
import fractions
import http
import io
import json
import pickle
import sys

import numpy as np
import pytest
import torch
import torch.distributed.checkpoint as dcp
from same import fingerprint
from torchdata.stateful_dataloader import StatefulDataLoader

import tierkeep
from tierkeep._attached import torchtitan
from tierkeep._base.settings._checks import names
from tierkeep._job.loop import old_record
from tierkeep._state import _pickles

UNLISTED = fractions.Fraction(1, 3)
REFUSAL = '"fractions:Fraction" to allow_pickle'


def through_torchtitan(values, allowed=()):
    loaded = torchtitan._decoded(torchtitan._encoded(values, allowed, is_entry=True), allowed)
    torchtitan._check_nested_pickles(loaded, allowed)
    return loaded


def test_plain_data_of_torchtitan_needs_no_setting(caplog):
    loader = StatefulDataLoader(range(8), batch_size=2, shuffle=True)
    next(iter(loader))
    values = {
        "betas": (0.9, torch.ones(2, dtype=torch.bfloat16)),
        "data": {"seen": {1}, "rows": collections.deque([np.arange(3), np.int64(1)]), "hf": b"{}"},
        "dp_rank_0": pickle.dumps(loader.state_dict()),
        "text": b"cat\ndog\n",
    }
    assert repr(through_torchtitan(values)) == repr(values)
    assert not caplog.records


@pytest.mark.parametrize(
    "values",
    [
        {"object": UNLISTED},
        {"dp_rank_0": pickle.dumps(UNLISTED)},
        {"dp_rank_0": {"parents": [{"hf": pickle.dumps(UNLISTED, 0)}]}},
    ],
)
def test_other_objects_of_torchtitan_need_allow_pickle(values, monkeypatch):
    with pytest.raises(tierkeep.InvalidError, match=REFUSAL):
        through_torchtitan(values)
    monkeypatch.setenv("TIERKEEP_ALLOW_PICKLE", "other:Name, fractions:Fraction")
    assert through_torchtitan(values, names(())) == values


@pytest.mark.parametrize("is_zip", [False, True])
def test_pickle_in_place_of_a_tensors_storage_is_refused(is_zip):
    data = pickle.dumps(UNLISTED, 2)
    if is_zip:  # A zip archive's first bytes can also be read as harmless pickles.
        torch.save(UNLISTED, archive := io.BytesIO())
        data = b"PK\x03\x04\n." + b"N." * 4 + archive.getvalue()

    class Storage:
        def __reduce__(self):
            return torch.storage._load_from_bytes, (data,)

    with pytest.raises(tierkeep.InvalidError, match="invalid tensor"):
        through_torchtitan({"object": Storage()})


def test_old_loop_record_imports_no_module_that_it_names():
    with pytest.raises(tierkeep.InvalidError, match="'colorsys'"):
        sys.modules.pop("colorsys", None)
        old_record.members(json.dumps({"rng": ["colorsys", "", "uint8", [0]]}), {})
    assert "colorsys" not in sys.modules


@pytest.mark.filterwarnings("ignore:torch.distributed is")
def test_metadata_of_a_dcp_folder_loads_through_the_list(run, tmp_path):
    dcp.save({"w": torch.ones(2)}, checkpoint_id=(old := tmp_path / "old"))
    metadata = pickle.loads((old / ".metadata").read_bytes())
    metadata.extra = UNLISTED
    (old / ".metadata").write_bytes(pickle.dumps(metadata))
    state = {"w": torch.zeros(2)}
    refused = pytest.raises(tierkeep.InvalidError, match=REFUSAL)
    with refused, tierkeep.Checkpointer(run, init_from=old) as ckpt:
        ckpt.restore(state)
    with tierkeep.Checkpointer(run, init_from=old, allow_pickle=["fractions:Fraction"]) as ckpt:
        ckpt.restore(state)
    assert fingerprint(state) == fingerprint({"w": torch.ones(2)})


class Attribute:
    """Is pickled as Python 3.11.2 pickles the member of an enum."""

    def __init__(self, owner, name):
        self.arguments = owner, name

    def __reduce__(self):
        return getattr, self.arguments


def test_getattr_gives_only_the_members_of_a_listed_enum():
    def loaded(owner, name, allowed=("http:HTTPStatus", "fractions:Fraction")):
        return _pickles.unpickle(pickle.dumps(Attribute(owner, name)), allowed)

    assert loaded(http.HTTPStatus, "GONE") is http.HTTPStatus.GONE
    with pytest.raises(tierkeep.InvalidError, match='add "http:HTTPStatus" to'):
        loaded(http.HTTPStatus, "GONE", ())
    for owner, name in [(http.HTTPStatus, "__class__"), (fractions.Fraction, "from_float")]:
        with pytest.raises(tierkeep.InvalidError, match='add "builtins:getattr" to'):
            loaded(owner, name)
