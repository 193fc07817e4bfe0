"""No `TIERKEEP_*` variable is ignored silently."""

import pytest

import tierkeep
from tierkeep._settings._address import keeping


@pytest.mark.parametrize(
    ("variables", "options", "kept"),
    [
        ({"KEEP_LAST": 4}, {}, [3, 4, 5, 6]),
        ({"KEEP_LAST": 1, "KEEP_EVERY": 2}, {}, [2, 4, 5, 6]),
        ({"KEEP_LAST": 5, "OBJECT_KEEP_LAST": 2}, {}, [5, 6]),
        ({"KEEP_LAST": 5}, {"keep_last": 1, "keep_every": 3}, [3, 6]),
        ({}, {"keep_last": 1, "object_keep_last": 2}, [5, 6]),
    ],
)
def test_retention_applies_to_a_bucket_without_a_disk(run, monkeypatch, variables, options, kept):
    for name, value in variables.items():
        monkeypatch.setenv(f"TIERKEEP_{name}", str(value))
    with tierkeep.Checkpointer(f"file://{run}", **options) as ckpt:
        for step in range(1, 7):
            ckpt.save(step, {"step": step}).wait("object", 60)
    assert [info.step for info in tierkeep.steps(run) if info.complete] == kept


def test_variable_only_raises_a_frameworks_limit_for_a_bucket(monkeypatch):
    monkeypatch.setenv("TIERKEEP_KEEP_LAST", "5")
    assert keeping("file:///run", 2, {}) == {"object_keep_last": 5}
    assert keeping("file:///run", 9, {}) == {"object_keep_last": 9}
    assert keeping("file:///run", None, {}) == {"object_keep_every": 1}
    assert keeping("file:///run", 9, {"keep_last": 1}) == {"keep_last": 1}
