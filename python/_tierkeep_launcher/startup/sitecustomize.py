"""`tierkeep run` puts this folder on `PYTHONPATH`, so every Python process of its command imports
this module at startup. It wraps the trainers' entry points when the process imports them.

Most of these processes never train, and some belong to other environments. So this module imports
tierkeep only for a trainer, and runs on Python 3.7.
"""

from __future__ import annotations

import os
import sys
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

_HERE = os.path.dirname(os.path.abspath(__file__))


def _wrap(owner: Any, method: str, adapter: str, function: str = "train") -> None:
    import functools

    original = getattr(owner, method)

    @functools.wraps(original)
    def attached(*args: Any, **kwargs: Any) -> Any:
        return getattr(_attach(adapter), function)(original, *args, **kwargs)

    setattr(owner, method, attached)


def _launcher() -> Any:
    try:
        return import_module("tierkeep._job.launcher")
    except Exception as error:
        raise RuntimeError(
            f"`tierkeep run` cannot load tierkeep in {sys.executable} ({error}): install the same "
            "release of tierkeep in that environment, or use `tierkeep run --folder`"
        ) from error


def _attach(module: str) -> Any:
    _launcher()
    return import_module(f"tierkeep._attached.{module}")


def _watch_optimizers(module: Any) -> None:
    has_stepped = False

    def on_step(*_: object) -> None:
        nonlocal has_stepped
        if not has_stepped:
            has_stepped = True
            _launcher().on_first_step()

    if hasattr(module, "register_optimizer_step_post_hook"):
        module.register_optimizer_step_post_hook(on_step)


def _wrap_transformers(module: Any) -> None:
    _wrap(module.Trainer, "train", "transformers")


def _wrap_lightning(module: Any) -> None:
    _wrap(module.Trainer, "fit", "lightning")


def _wrap_orbax(module: Any) -> None:
    _wrap(module.CheckpointManager, "__init__", "orbax.v0", "construct")


def _wrap_orbax_v1(module: Any) -> None:
    _wrap(module.Checkpointer, "__init__", "orbax.v1", "construct")


def _wrap_maxtext(module: Any) -> None:
    _attach("maxtext").patch()


def _wrap_torchtitan(module: Any) -> None:
    _attach("torchtitan").patch()


def _wrap_megatron(module: Any) -> None:
    _attach("megatron.trainer").patch()


_HOOKS = {
    "torch.optim.optimizer": _watch_optimizers,
    "transformers.trainer": _wrap_transformers,
    "lightning.pytorch.trainer.trainer": _wrap_lightning,
    "pytorch_lightning.trainer.trainer": _wrap_lightning,
    "orbax.checkpoint": _wrap_orbax,
    "orbax.checkpoint.experimental.v1.training": _wrap_orbax_v1,
    "maxtext.common.checkpointing": _wrap_maxtext,
    "maxtext.input_pipeline.olmo_grain_data_processing": _wrap_maxtext,
    "torchtitan.components.checkpoint": _wrap_torchtitan,
    "torchtitan.components.checkpointer": _wrap_torchtitan,
    # This one raises if a release has neither of the two.
    "torchtitan.trainer": _wrap_torchtitan,
    "megatron.training.training": _wrap_megatron,
}


class _Loader:
    """Runs a module with its own loader, and then its hook."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: Any) -> None:
        module.__loader__ = module.__spec__.loader = self._loader
        self._loader.exec_module(module)
        _HOOKS[module.__name__](module)


class _Finder:
    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        if name not in _HOOKS and name != "tierkeep":
            return None
        others = sys.meta_path[sys.meta_path.index(self) + 1 :]
        specs = (one.find_spec(name, path, target) for one in others if hasattr(one, "find_spec"))
        spec = next(filter(None, specs), None)
        if name == "tierkeep" and not (spec and spec.origin):
            # It has no dependencies, so the launcher's copy works in another environment.
            return PathFinder.find_spec(name, [os.path.dirname(os.path.dirname(_HERE))])
        if spec and name in _HOOKS:
            spec.loader = _Loader(spec.loader)  # type: ignore[assignment]
        return spec


def _import_hidden_module() -> None:
    """Imports the environment's own `sitecustomize`, which then takes the place of this one."""
    sys.path[:] = [folder for folder in sys.path if os.path.abspath(folder) != _HERE]
    if PathFinder.find_spec(__name__):
        del sys.modules[__name__]
        import_module(__name__)


if "_TIERKEEP_ATTACH" in os.environ:
    sys.meta_path.insert(0, _Finder())
    for _name in _HOOKS.keys() & sys.modules.keys():  # A `.pth` file has imported it.
        _HOOKS[_name](sys.modules[_name])
_import_hidden_module()
