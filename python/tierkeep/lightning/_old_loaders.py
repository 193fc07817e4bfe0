"""Converts the positions of loaders that releases up to 0.3.0 have stored.

They have lists of the states of torch's generators: from when the loaders were `created`, from when
the epoch had `begun`, and from the save (`now`). The first releases have only the `orders` of the
samplers inside Lightning's wrappers. The states of loaders are in Lightning's own checkpoint.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from typing import Any

import torch

from tierkeep._job.loaders.followed import Followed, State
from tierkeep._job.loaders.generators import Generators
from tierkeep._job.loaders.sampled import BySampler
from tierkeep.lightning import _compat

logger = logging.getLogger("tierkeep")


def load(
    followed: list[Followed], saved: State, states: list[State], is_own: bool, at_epoch_start: bool
) -> None:
    """Sets what is known of the moment of the save."""
    loaders = [one.loader for one in followed]
    for one, state in zip(followed, with_loaders(loaders, states), strict=True):
        if at_epoch_start and state is not None:
            one.load(one.state_dict(None) | {"after": {"state": state}})
    if at_epoch_start:
        rewind(loaders, saved, is_own)
    for loader, numbers in zip(loaders, saved.get("augmentations", ()), strict=False):
        of_rows = {name: state for name, (_, state) in numbers.items() if is_own}
        Generators(getattr(loader, "dataset", None)).load(of_rows)
    set_states(_generators(loaders), saved.get("now", ()), is_own)


def rewind(loaders: list[Any], saved: State, is_own: bool) -> None:
    """Sets the generators as they were at the start of the epoch."""
    set_states(_generators(loaders), saved.get("begun", ()), is_own)
    orders = [getattr(one, "generator", None) for one in _wrapped(loaders)]
    set_states(orders, saved.get("orders", ()), is_own)


def converted(
    followed: Followed, begun: State, done: int, state: State | None, length: int | None
) -> State:
    """`begun` is from the first batches of the saved pass, of which Lightning has used `done`. A
    plain loader has a `length` if only the samplers of libraries have decided its order.
    """
    position = begun["position"]
    needed = ("counters", "seeds", "drawn")
    details = {name: one for name, one in position["details"].items() if name in needed}
    if state is not None:
        details["state"] = state
    elif length and isinstance(followed.reader, BySampler) and length == followed.reader.length:
        done %= length
    else:
        done = 0
    start = followed.generators.states() | position["start"]
    position = position | {"batches": done, "details": details, "start": start}
    return begun | {"position": position, "numbers": {}, "generators": {}}


def warn_of_stream(has_states: bool) -> None:
    logger.warning(
        "an earlier release has saved this checkpoint, and the loader has no length, so the "
        "resumed epoch %s",
        "skips the one batch that Lightning had read ahead"
        if has_states
        else "starts again at its first row",
    )


def with_loaders(loaders: list[Any], states: list[State]) -> list[State | None]:
    """Lightning lists only the states of those loaders that have one."""
    rest = iter(states)
    return [next(rest, None) if _compat.has_state(loader) else None for loader in loaders]


def set_states(generators: list[Any], states: Iterable[torch.Tensor], is_own: bool) -> None:
    """A rank takes another rank's state only for a generator with the same seed."""
    for generator, state in zip(filter(None, generators), states, strict=False):
        seed = torch.Generator(generator.device).set_state(state).initial_seed()
        if is_own or seed == generator.initial_seed():
            generator.set_state(state)


def _wrapped(loaders: list[Any]) -> list[Any]:
    wrappers = (one for loader in loaders for one in _compat.sampler_wrappers(loader))
    return list(map(_compat.wrapped_sampler, wrappers))


def _generators(loaders: list[Any]) -> list[torch.Generator]:
    samplers = [one for loader in loaders for one in _compat.samplers_of(loader)]
    owners = [*loaders, *samplers, *_wrapped(loaders)]
    found = [torch.default_generator, *(getattr(one, "generator", None) for one in owners)]
    return list(dict.fromkeys(one for one in found if isinstance(one, torch.Generator)))
