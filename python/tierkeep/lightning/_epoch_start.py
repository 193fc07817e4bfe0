"""Repeats `on_train_epoch_start` for a job that resumes within an epoch, which Lightning does not.

Such a hook often sets what no checkpoint has, such as a dropout rate or the accumulation.

# Invariants

- What the hook changes in weights, optimizers, schedulers, metrics and restored attributes of the
  module is undone, because the checkpoint already has that effect.
- It has already run in this epoch, so `torch.save` and `trainer.save_checkpoint` replace no file:
  that has the weights of the epoch's start, and the restored ones are later.
- It runs on the restored objects, and draws the same random numbers.
  `_repeats.py` decides whose hook is repeated.
"""

from __future__ import annotations

import contextlib
import io
import logging
import os
from collections.abc import Callable, Collection, Iterator
from typing import Any

import torch

from tierkeep._job.patches import replaced, wrapped
from tierkeep._state._rng import Rng, differing, plain
from tierkeep._state._tree import is_object
from tierkeep._state.torch import _metrics
from tierkeep._state.torch._copies import copied
from tierkeep.lightning import _host, _repeats

logger = logging.getLogger("tierkeep")


class Draws:
    """The random numbers of the hooks at the start of the current epoch."""

    def __init__(self) -> None:
        #: The earlier states of the global generators that the hooks have drawn from.
        self.states: dict[str, Any] = {}
        self._before: dict[str, Any] | None = None

    def before_hooks(self) -> None:
        self._before = Rng().state_dict()

    def after_hooks(self, start_epoch: Callable[[Any], None], fetcher: Any) -> None:
        """Wraps the method that follows them. A resumed epoch reaches it without any hook."""
        if self._before is not None:
            used = differing(plain(self._before), plain(Rng().state_dict()))
            self.states = {name: self._before[name] for name in used}
            self._before = None
        start_epoch(fetcher)

    def rewind(self) -> None:
        """Lets the hooks draw the same numbers again."""
        Rng().load_state_dict(Rng().state_dict() | self.states)


def repeat(trainer: Any, restored: Collection[str], base: Collection[str]) -> None:
    """Call it before loaders and random numbers are put back. `restored` are the attributes that
    the module's `on_load_checkpoint` has set. `base` are the weights that no checkpoint has.
    """
    module = trainer.lightning_module
    owners = _repeats.of_epoch_start(trainer)
    if not owners:
        return
    with (
        _groups_unchanged(trainer),
        _unchanged(trainer, base),
        _files_unchanged(trainer),
        _attributes_unchanged(module, restored),
        replaced(module, log=lambda *_, **__: None),
    ):
        for owner in owners:
            _repeats.call(trainer, owner, "on_train_epoch_start")


@contextlib.contextmanager
def _groups_unchanged(trainer: Any) -> Iterator[None]:
    with contextlib.ExitStack() as patches:
        for optimizer in trainer.optimizers:
            patches.enter_context(replaced(optimizer, add_param_group=lambda *_, **__: None))
        yield


@contextlib.contextmanager
def _attributes_unchanged(module: Any, restored: Collection[str]) -> Iterator[None]:
    values = {name: copied(one) for name, one in vars(module).items() if name in restored}
    held = vars(module).values() if _host.is_overridden("on_load_checkpoint", module) else ()
    objects = [(one, copied(one.state_dict())) for one in held if is_object(one)]
    yield
    vars(module).update(copied(values, back=True))
    for one, state in objects:
        one.load_state_dict(copied(state, back=True))


@contextlib.contextmanager
def _files_unchanged(trainer: Any) -> Iterator[None]:
    def exists(target: Any) -> bool:
        is_path = isinstance(target, str | os.PathLike)
        return is_path and os.path.isfile(target) and os.path.getsize(target) > 0

    def save(write: Callable[..., None], obj: Any, f: Any, *args: Any, **kwargs: Any) -> None:
        if exists(f):
            return
        write(obj, f, *args, **kwargs)
        if not isinstance(f, io.BytesIO):
            logger.warning(
                "on_train_epoch_start was repeated for this resume, and has written %s at step %d, "
                "within the epoch. To prevent that, set tierkeep_repeat_hooks = False on its class",
                *(getattr(f, "name", f), trainer.global_step),
            )

    def save_checkpoint(
        write: Callable[..., None], filepath: Any, *args: Any, **kwargs: Any
    ) -> None:
        if not trainer.strategy.broadcast(exists(filepath)):
            write(filepath, *args, **kwargs)

    with (
        wrapped(torch, "save", save),
        wrapped(trainer, "save_checkpoint", save_checkpoint),
    ):
        yield


@contextlib.contextmanager
def _unchanged(trainer: Any, base: Collection[str]) -> Iterator[None]:
    module, optimizers = trainer.lightning_module, trainer.optimizers
    saved = module.state_dict().keys()
    restored = []
    for name, one in module.named_parameters():
        # A hook may also write frozen weights, as when it copies the model to a teacher.
        is_plain = type(one) is torch.nn.Parameter and name in saved
        if one.requires_grad or (is_plain and name not in base):
            restored.append(one)
    names = [name for name, _ in module.named_buffers() if name in saved]
    weights = [(one, copied(one)) for one in restored]
    buffers = {name: copied(module.get_buffer(name)) for name in names}
    dicts = [one for it in optimizers for one in (vars(it), it.state, *it.param_groups)]
    dicts += [vars(config.scheduler) for config in trainer.lr_scheduler_configs]
    dicts += [vars(one) for one in module.modules() if _metrics.states_of(one) is not None]
    before = [dict(one) for one in dicts]
    yield
    for now, old in zip(dicts, before, strict=True):
        now.update(old)
    weights += [(module.get_buffer(name), values) for name, values in buffers.items()]
    with torch.no_grad():
        for tensor, values in weights:
            tensor.copy_(copied(values, back=True))
