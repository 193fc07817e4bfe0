"""Loads a ZeRO checkpoint with another number of ranks than the one that saved it.

DeepSpeed loads the partition that the rank with the same number has saved, and refuses another
number of partitions. So this module makes the files that the ranks of this job would have saved:
each element comes from the rank that had it. DeepSpeed then loads these files as usual.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from deepspeed.runtime.zero.stage3 import DeepSpeedZeroOptimizer_Stage3
from deepspeed.runtime.zero.stage_1_and_2 import DeepSpeedZeroOptimizer

from tierkeep.deepspeed import _compat
from tierkeep.deepspeed._layout import Copy, Flat, Group, copies, flat
from tierkeep.errors import InvalidError, MismatchError

#: Reads a file of the checkpoint: the entries with these keys, or all.
Read = Callable[[str, Collection[str]], dict[str, Any]]

#: Files that ZeRO writes once for each rank.
_FILE = re.compile(r"(?P<kind>(?:bf16_)?zero_pp_rank_)(?P<rank>\d+)(?P<rest>_mp_rank_\d+_\w+\.pt)")
_MODEL = re.compile(r"(?:zero_pp_rank_\d+_)?mp_rank_\d+_model_states\.pt")

#: The entries in a model's file that say how the optimizer's state is partitioned.
_FACTS = ("dp_world_size", "param_shapes", "frozen_param_shapes", "ds_config")


class _Keys(NamedTuple):
    """The keys of the tensors in an optimizer's file, and the optimizer's
    attribute with the weights.
    """

    states: str
    masters: str
    live: str


_KEYS = {
    DeepSpeedZeroOptimizer: _Keys(
        "base_optimizer_state",
        "single_partition_of_fp32_groups",
        "single_partition_of_fp32_groups",
    ),
    DeepSpeedZeroOptimizer_Stage3: _Keys(
        "optimizer_state_dict", "fp32_flat_groups", "fp32_partitioned_groups_flat"
    ),
}


def repartition(engine: Any, own: Iterable[str], read: Read) -> Repartition | None:
    """How to make files for the ranks of `engine`; None if the saved files fit as they are.

    Args:
        engine: of DeepSpeed.
        own: names of the files in this rank's shard, or in the nearest one.
        read: reads a file of the checkpoint.
    """
    if not engine.zero_optimization() or engine.load_universal_checkpoint():
        return None
    model_file = f"{_compat.model_parallel_part(engine)}_model_states.pt"
    facts = read(next(filter(_MODEL.fullmatch, own), model_file), _FACTS)
    if facts.get("dp_world_size") in (None, engine.seq_dp_world_size) or _is_elastic(facts):
        return None
    return Repartition(engine, facts, read)


def _is_elastic(facts: dict[str, Any]) -> bool:
    """Whether ZeRO 1 or 2 saved with `elastic_checkpoint`. DeepSpeed divides such files itself."""
    config = facts.get("ds_config")
    zero = config.get("zero_optimization") if isinstance(config, dict) else None
    zero = zero if isinstance(zero, dict) else {}
    return bool(zero.get("elastic_checkpoint")) and zero.get("stage") != 3


class Repartition:
    """Makes the files that the ranks of this job would have saved.

    Raises (in `load`):
        MismatchError: the model has other parameters than the saved one.
        InvalidError: the optimizer has state that cannot be divided in another way.
    """

    def __init__(self, engine: Any, facts: dict[str, Any], read: Read) -> None:
        self._engine = engine
        self._stage = int(engine.zero_optimization_stage())
        self._facts = facts
        self._read = read
        self._saved_ranks = int(facts["dp_world_size"])
        self._ranks = int(engine.seq_dp_world_size)

    def names(self, saved: Mapping[str, int]) -> dict[str, int]:
        """The names that DeepSpeed will look for, each with a rank that has
        saved a file of this kind.
        """
        found = dict(saved)
        for name, rank in saved.items():
            if (file := _FILE.fullmatch(name)) is not None and int(file["rank"]) == 0:
                for number in range(self._ranks):
                    found.setdefault(f"{file['kind']}{number}{file['rest']}", rank)
        return found

    def optimizer_file(self, saved: Iterable[str]) -> str | None:
        """The name of this rank's optimizer file. `saved` are the names of the saved files."""
        rank = dist.get_rank(group=self._engine.optimizer.dp_process_group)
        rest = f"_{_compat.model_parallel_part(self._engine)}_optim_states.pt"
        for name in saved:
            if (file := _FILE.fullmatch(name)) is not None and file["rest"] == rest:
                return f"{file['kind']}{rank}{rest}"
        return None

    def load(self, name: str) -> dict[str, Any]:
        """The file as the rank that it is named after would have saved it."""
        file = _FILE.fullmatch(name)
        if file is None:
            state = self._read(name, ())
            # The file of a model that every rank has as a whole. (The files of pipeline layers
            # have no number of ranks.)
            return {**state, "dp_world_size": self._ranks} if _MODEL.fullmatch(name) else state
        rank = int(file["rank"])
        # The nearest saved rank below, as for all other state that each rank has for itself.
        nearest = min(rank, self._saved_ranks - 1)
        files = [f"{file['kind']}{r}{file['rest']}" for r in range(self._saved_ranks)]
        if _MODEL.fullmatch(name):
            state = {**self._read(files[nearest], ()), "dp_world_size": self._ranks}
            if state.get("frozen_param_fragments"):
                state["frozen_param_fragments"] = self._frozen(files, rank)
            return state
        return self._optimizer(files, nearest, rank)

    # -- the optimizer -----------------------------------------------------------------------

    def _optimizer(self, files: list[str], nearest: int, rank: int) -> dict[str, Any]:
        optimizer = self._engine.optimizer
        keys = _KEYS.get(type(optimizer))
        if keys is None or self._engine.has_moe_layers:
            what = "mixtures of experts" if keys else type(optimizer).__name__
            raise self._refusal(f"tierkeep does not know the partitions of {what}")
        base = self._read(files[nearest], ())
        inner = base["optimizer_state_dict"]
        if not isinstance(inner.get(keys.states), dict):
            raise self._refusal("it was saved with elastic_checkpoint=true")
        before, now = self._groups(inner.get("param_alignment_paddings"))
        mine = [flat(group, self._stage, self._ranks, rank) for group in now]
        live = [tensor.numel() for tensor in getattr(optimizer, keys.live)]
        if live != [one.size for one in mine]:
            raise self._refusal(
                f"the partitions of this job have {live} elements, in an unknown order"
            )
        held = _SavedTensors(inner, keys, self._flats(before, nearest))
        new = self._empty(before, now, mine, held)
        for number, name in enumerate(files):
            flats = self._flats(before, number)
            wanted = [copies(one, flats) for one in mine]
            if any(wanted):
                file = base if number == nearest else self._read(name, ())
                theirs = _SavedTensors(file["optimizer_state_dict"], keys, flats)
                self._check(theirs)
                for target, takes in zip(new, wanted, strict=True):
                    target.copy(takes, theirs)
        return {**base, "optimizer_state_dict": self._joined(inner, keys, mine, new)}

    def _flats(self, groups: list[Group], rank: int) -> list[Flat]:
        return [flat(group, self._stage, self._saved_ranks, rank) for group in groups]

    def _groups(self, saved_paddings: Any) -> tuple[list[Group], list[Group]]:
        """The parameter groups of the checkpoint, and those of this job."""
        before = _sized(self._facts["param_shapes"], saved_paddings)
        paddings = getattr(self._engine.optimizer, "round_robin_bit16_padding", None)
        now = _sized(_compat.param_shapes(self._engine), paddings)
        theirs = {name: size for group in before for name, size in group.sizes.items()}
        ours = {name: size for group in now for name, size in group.sizes.items()}
        differences = [
            f"{name}: {theirs.get(name, 0)} elements in the checkpoint, {ours.get(name, 0)} here"
            for name in {**theirs, **ours}
            if theirs.get(name) != ours.get(name)
        ]
        if differences:
            raise MismatchError(
                "the checkpoint does not fit the parameters that the optimizer has:\n"
                + "\n".join(differences),
                differences,
            )
        return before, now

    def _empty(
        self, before: list[Group], now: list[Group], mine: list[Flat], held: _SavedTensors
    ) -> list[_NewTensors]:
        """New tensors of zeros for each group of this rank. Values that are
        not tensors stay as saved.
        """
        self._check(held)
        group_of = {name: index for index, group in enumerate(before) for name in group.sizes}
        new = []
        for group, one in zip(now, mine, strict=True):
            index = group_of[next(iter(group.sizes))]
            size = held.flats[index].size
            state: dict[str, Any] = {}
            for key, value in held.states[index].items():
                if not isinstance(value, torch.Tensor):
                    state[key] = value
                elif value.dim() == 0:
                    # Clone the count of steps, because two new groups may
                    # come from one saved group.
                    state[key] = value.clone()
                elif value.shape == (size,):
                    state[key] = value.new_zeros(one.size)
                else:
                    raise self._refusal(
                        f"the optimizer's {key!r} has shape {tuple(value.shape)}, not ({size},)"
                    )
            new.append(_NewTensors(held.masters[index].new_zeros(one.size), state))
        return new

    def _check(self, held: _SavedTensors) -> None:
        """Raises if DeepSpeed has not partitioned the tensors as this module assumes."""
        sizes = [len(tensor) for tensor in held.masters]
        # Stages 1 and 2 save the tensors without the padding at their ends.
        expected = [one.size - one.padding for one in held.flats]
        if sizes != expected:
            raise self._refusal(f"the saved partitions have {sizes} elements instead of {expected}")

    def _joined(
        self, inner: dict[str, Any], keys: _Keys, mine: list[Flat], new: list[_NewTensors]
    ) -> dict[str, Any]:
        optimizer = self._engine.optimizer
        indices = range(len(new))
        group_of: Any = getattr(optimizer, "sub_group_to_group_id", indices)
        options = inner[keys.states]["param_groups"]
        if len(options) != len(optimizer.optimizer.param_groups):
            raise self._refusal(f"the optimizer was saved with {len(options)} groups of parameters")
        states = {
            **inner[keys.states],
            "state": {index: one.state for index, one in enumerate(new) if one.state},
            "param_groups": [
                {**group, "params": [index for index in indices if group_of[index] == number]}
                for number, group in enumerate(options)
            ],
        }
        joined = {**inner, keys.states: states, keys.masters: [one.master for one in new]}
        joined["partition_count"] = optimizer.partition_count
        if self._stage < 3:
            joined["group_paddings"] = [one.padding for one in mine]
            joined["param_slice_mappings"] = _compat.slice_mappings(optimizer)
            if hasattr(optimizer, "round_robin_bit16_padding"):
                joined["param_alignment_paddings"] = optimizer.round_robin_bit16_padding
        return joined

    # -- helpers -----------------------------------------------------------------------------

    def _frozen(self, files: list[str], rank: int) -> dict[str, torch.Tensor]:
        """This rank's part of the parameters that no optimizer steps. Stage 3 divides these too."""
        shapes = self._facts["frozen_param_shapes"]
        groups = [Group({name: shape.numel()}) for name, shape in shapes.items()]
        mine = [flat(group, 3, self._ranks, rank) for group in groups]
        new: dict[str, torch.Tensor] = {}
        for number, file in enumerate(files):
            flats = self._flats(groups, number)
            wanted = [copies(one, flats) for one in mine]
            if new and not any(wanted):
                continue
            theirs = self._read(file, ("frozen_param_fragments",))["frozen_param_fragments"]
            fragments = [theirs[name].reshape(-1) for name in shapes]
            for index, name in enumerate(shapes):
                if name not in new:
                    new[name] = fragments[index].new_zeros(mine[index].size)
                _copy(new[name], wanted[index], fragments)
        return new

    def _refusal(self, why: str) -> InvalidError:
        return InvalidError(
            f"{self._saved_ranks} ranks saved this checkpoint, and {self._ranks} ranks cannot "
            f"resume it: {why}. Resume with {self._saved_ranks} ranks, or start over from its "
            "weights "
            "(tierkeep.deepspeed.export writes files for DeepSpeed's zero_to_fp32.py)"
        )


class _SavedTensors:
    """The tensors that one rank has saved."""

    def __init__(self, inner: dict[str, Any], keys: _Keys, flats: list[Flat]) -> None:
        self.flats = flats
        self.masters: list[torch.Tensor] = inner[keys.masters]
        state = inner[keys.states]
        numbers = [number for group in state["param_groups"] for number in group["params"]]
        self.states: list[dict[str, Any]] = [state["state"].get(number, {}) for number in numbers]


class _NewTensors(NamedTuple):
    """The new tensors of one group on this rank."""

    master: torch.Tensor
    state: dict[str, Any]

    def copy(self, takes: Sequence[Copy], theirs: _SavedTensors) -> None:
        """Copies the elements that another rank had."""
        _copy(self.master, takes, theirs.masters)
        for key, target in self.state.items():
            if isinstance(target, torch.Tensor) and target.dim() > 0:
                _copy(target, takes, [state.get(key) for state in theirs.states])


def _copy(target: torch.Tensor, takes: Sequence[Copy], groups: Sequence[Any]) -> None:
    for take in takes:
        part = groups[take.group][take.source : take.source + take.length]
        target[take.target : take.target + take.length] = part


def _sized(shapes: Sequence[Mapping[str, torch.Size]], paddings: Any) -> list[Group]:
    groups = [{name: shape.numel() for name, shape in group.items()} for group in shapes]
    return [Group(sizes, paddings[index] if paddings else ()) for index, sizes in enumerate(groups)]
