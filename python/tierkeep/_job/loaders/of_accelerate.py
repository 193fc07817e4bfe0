"""The position of a loader that Accelerate has prepared, for `loop`, `Keeper` and the Trainer."""

from __future__ import annotations

import sys
from typing import Any

from tierkeep._base._changes import Changes
from tierkeep._base.settings import _versions
from tierkeep._job.loaders.generators import Generators, origin_of
from tierkeep._state.torch import _loader_start

State = dict[str, Any]


class Order:
    """The order of a loader's rows, if its sampler has a seed (`use_seedable_sampler`)."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader

    @property
    def sampler(self) -> Any:
        """The sampler inside Accelerate's wrappers. None for a loader that is a plain iterable."""
        batches: Any = getattr(self._loader, "batch_sampler", None)
        torch = sys.modules["torch"]
        if isinstance(getattr(self._loader, "sampler", None), torch.utils.data.BatchSampler):
            batches = self._loader.sampler
        while hasattr(batches, "batch_sampler"):
            batches = batches.batch_sampler
        return getattr(batches, "sampler", None)

    @property
    def has_seed(self) -> bool:
        return hasattr(self.sampler, "initial_seed")

    def state_dict(self) -> State:
        """The sampler's seed; None if it has none."""
        return {"seed": getattr(self.sampler, "initial_seed", None)}

    def load_state_dict(self, state: State) -> None:
        """Sets the saved seed. The sampler draws a new order from it at the
        beginning of each epoch.
        """
        if state["seed"] is not None and self.has_seed:
            self.sampler.initial_seed = state["seed"]


class Place:
    """The epoch of a prepared loader, the seed of its order, and its place in the epoch if the
    loader can tell.
    """

    def __init__(self, loader: Any) -> None:
        if loader.use_stateful_dataloader:
            _versions.require_names("accelerate", loader, "dl_state_dict")
        self._loader = loader
        self._order = Order(loader)

    def state_dict(self) -> State:
        loader = self._loader
        # In the loop over a loader, at the last batch, the loader's count of epochs is one too low.
        inside = any(loop is loader for loop in loader.gradient_state.dataloader_references)
        epoch = loader.iteration + (inside and loader.end_of_dataloader)
        place = loader.state_dict() if loader.use_stateful_dataloader else None
        return {"epoch": epoch, "order": self._order.state_dict(), "place": place}

    def load_state_dict(self, state: State) -> None:
        loader = self._loader
        self._order.load_state_dict(state["order"])
        if "augmentation" in state:
            _load_old_augmentation(loader, state["augmentation"])
        # Set the epoch before the place, because the loader draws the order of the rows when
        # it looks for its place.
        loader.set_epoch(state["epoch"])
        if state["place"] is not None and loader.use_stateful_dataloader:
            loader.load_state_dict(state["place"])
            _loader_start.defer(loader.base_dataloader)
            loader.dl_state_dict = state["place"]


def _load_old_augmentation(loader: Any, saved: State) -> None:
    """Up to 0.3.0, each generator of the data set was stored with a checksum of its first state."""
    generators = Generators(loader.dataset)
    origins = {name: origin_of(state) for name, state in generators.states().items()}
    pairs = saved.items()
    generators.load({name: state for name, (origin, state) in pairs if origin == origins.get(name)})


def drop_unseeded_order(loader: Any) -> None:
    """`prepare` starts a stateful loader's workers before it puts the seeded sampler in. They would
    read the first epoch in an order that no resume can find again.
    """
    is_unused = getattr(loader, "_initial_iter_for_state_dict", False)
    if is_unused and loader.num_workers and Order(loader).has_seed:
        loader.load_state_dict({})


def fix_positions(changes: Changes) -> None:
    """With several ranks, older releases subtract batches from the position of a stateful loader
    that has not read ahead. A resumed job would train on them again.
    """
    kind = sys.modules["accelerate.data_loader"].DataLoaderShard
    name = "adjust_state_dict_for_prefetch"
    if vars(kind).get(name) in (None, _keep_position):
        changes.patch(kind, name, lambda _: _keep_position)


def _keep_position(loader: Any) -> None:
    pass
