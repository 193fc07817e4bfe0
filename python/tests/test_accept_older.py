"""`TIERKEEP_ACCEPT_OLDER` lets an unattended job go back, but never start over."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

import tierkeep


@contextlib.contextmanager
def outage(bucket: Path) -> Iterator[None]:
    """A link to itself fails every request at once."""
    aside = bucket.rename(bucket.with_name("aside"))
    bucket.symlink_to(bucket)
    try:
        yield
    finally:
        bucket.unlink()
        aside.rename(bucket)


def test_allowing_older_steps_skips_missing_storage_but_never_restarts_at_step_0(
    tmp_path: Path, ram: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    bucket, state = tmp_path / "bucket", {"a": np.ones(4)}
    bucket.mkdir()

    def open_on(disk: str) -> tierkeep.Checkpointer:
        url = f"file://{bucket}/gpt"
        return tierkeep.Checkpointer(url, disk=tmp_path / disk, ram_dir=ram / disk, agent=False)

    with open_on("old") as ckpt:
        ckpt.restore(state)
        ckpt.save(1, state).wait("object", 60)
    with open_on("old") as old, open_on("new") as new, outage(bucket):
        with pytest.raises(tierkeep.UnavailableError, match="TIERKEEP_ACCEPT_OLDER=1"):
            old.restore(state)
        monkeypatch.setenv("TIERKEEP_ACCEPT_OLDER", "1")
        found = old.restore(state)
        assert found is not None and found.step == 1
        with pytest.raises(tierkeep.UnavailableError, match="does not start at step 0"):
            new.restore(state)
    assert "the restore skipped the object tier" in caplog.text


def test_misspelled_value_of_the_variable_that_allows_older_steps_is_rejected(
    run: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TIERKEEP_ACCEPT_OLDER", "ture")
    with tierkeep.Checkpointer(run) as ckpt, pytest.raises(tierkeep.InvalidError, match="1 or 0"):
        ckpt.restore({"a": np.ones(4)})
