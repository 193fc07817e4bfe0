"""Puts tierkeep's `Save`, `Restore` and `Handler` in place of Orbax's own ones for trees."""

import pytest
from orbax.checkpoint import args

import tierkeep.orbax


def save(item, *_, **__):
    return tierkeep.orbax.Save(item)


def restore(item=None, restore_args=None, *, partial_restore=False, **_):
    return tierkeep.orbax.Restore(item, partial_restore, restore_args)


@pytest.fixture(autouse=True)
def handler_in_place(monkeypatch, request):
    for kind in ("PyTree", "Standard"):
        monkeypatch.setattr(args, f"{kind}Save", save)
        monkeypatch.setattr(args, f"{kind}Restore", restore)
        handler = f"{kind}CheckpointHandler"
        monkeypatch.setattr(request.module, handler, lambda *_, **__: tierkeep.orbax.Handler())
    yield
    tierkeep.orbax.close_all()
