"""A patch counts as extending a method of the Trainer only if it keeps the original."""

import pytest
from transformers import Trainer

from tierkeep._hosts import _overrides


@pytest.mark.parametrize(("kept", "extends"), [("_save", True), ("log", False)])
def test_patch_that_keeps_a_method_in_an_attribute(kept, extends):
    trainer = Trainer.__new__(Trainer)
    trainer.original = getattr(trainer, kept)
    vars(trainer)["_save"] = lambda folder: trainer.original(folder)
    assert _overrides.extends(trainer, "_save") == extends
