"""Imports Lightning under the name that the script uses. Its two packages have
different classes.
"""

from __future__ import annotations

import importlib
import importlib.util
import sys
from typing import Any

from tierkeep._base.settings import _versions


def _names() -> tuple[str, str]:
    """The names of the package with the Trainer and the package with Fabric."""
    imported = "lightning.pytorch" in sys.modules or "pytorch_lightning" not in sys.modules
    if imported and importlib.util.find_spec("lightning") is not None:
        return "lightning.pytorch", "lightning.fabric"
    return "pytorch_lightning", "lightning_fabric"


_trainer, _fabric = _names()

#: The name for pip.
PACKAGE = "lightning" if _trainer == "lightning.pytorch" else "pytorch-lightning"

with _versions.importing("tierkeep.lightning", "torch", PACKAGE):
    Callback: Any = importlib.import_module(f"{_trainer}.callbacks").Callback
    EarlyStopping: Any = importlib.import_module(f"{_trainer}.callbacks").EarlyStopping
    LearningRateFinder: Any = importlib.import_module(f"{_trainer}.callbacks").LearningRateFinder
    Timer: Any = importlib.import_module(f"{_trainer}.callbacks").Timer
    CombinedLoader: Any = importlib.import_module(f"{_trainer}.utilities").CombinedLoader
    CheckpointIO: Any = importlib.import_module(f"{_fabric}.plugins.io.checkpoint_io").CheckpointIO
    TorchCheckpointIO: Any = importlib.import_module(
        f"{_fabric}.plugins.io.torch_io"
    ).TorchCheckpointIO
    get_filesystem: Any = importlib.import_module(f"{_fabric}.utilities.cloud_io").get_filesystem
    saving: Any = importlib.import_module(f"{_trainer}.core.saving")
    is_overridden: Any = importlib.import_module(
        f"{_trainer}.utilities.model_helpers"
    ).is_overridden
    CheckpointHooks: Any = importlib.import_module(f"{_trainer}.core.hooks").CheckpointHooks
