"""Saves only what a training changes in a model, as the adapters of LoRA, and names the rest.

# Invariants

- A tensor is left out only if the script had frozen it when `Trained` was made, and nothing has
  changed it since. `Base` has the hash of these tensors.
- A tensor that was saved or restored once is in every later save, because the next start has only
  the base that its script loads.
- A script may build its state again. The next start may then load the first base or the newest, so
  saves leave out only what both have in common, and name both hashes.
- Names that began as one tensor are saved together, because the next start ties them again.
- A checkpoint's hash may come from another `Method`. The restore then hashes the base again.
"""

from __future__ import annotations

import logging
import sys
import zlib
from collections.abc import Iterable, Sized
from typing import Any, NamedTuple

from tierkeep._device import sums as word_sums
from tierkeep._state import _encoded, _markers, _tree, _types
from tierkeep._state._types import is_torch_tensor
from tierkeep._state.torch import _base_hash, _modules, _tensors, _wrappers
from tierkeep._state.torch._base_hash import Identity, Method

logger = logging.getLogger("tierkeep")


class _Checksums(NamedTuple):
    """The `_sums` of a tensor's local part, by dtype: for its own, and for each likely cast."""

    shapes: tuple[Any, Any]
    dtype: Any
    order: list[int]
    sums: dict[Any, Any]


class Trained:
    """The parameters of a module that are not frozen, and its buffers.

    If the module is sharded, all ranks must make this together. `saves_all` leaves nothing out.
    """

    def __init__(self, model: Any, saves_all: bool = False) -> None:
        self.model = model
        state = {} if saves_all else _modules.module_state(model)
        parameter = sys.modules["torch"].nn.Parameter
        frozen = {n for n, t in state.items() if isinstance(t, parameter) and not t.requires_grad}
        # A quantized weight has more entries, as in `weight.absmax`.
        base = {name: value for name, value in state.items() if _is_below(name, frozen)}
        base = {name: value for name, value in base.items() if is_torch_tensor(value)}
        #: Maps the entries that saves leave out to the version of their tensor.
        self.frozen = {name: _tensors.version(value) for name, value in base.items()}
        self._checksums = _checksums(base)
        self._ties = {name: id(value) for name, value in base.items()}
        self._entries = len(state)
        self.base = Base(model, base, self.frozen)
        self.probes = self.base.probes

    def state_dict(self) -> dict[str, Any]:
        """The module's state without its base."""
        state = _modules.module_state(self.model)
        self.keep(self._changed({name: state[name] for name in self.frozen if name in state}))
        if len(state) < self._entries and (gone := sorted(self.frozen.keys() - state.keys())):
            logger.warning(
                "the frozen tensor %s is no longer in the model, and a checkpoint cannot record "
                "that: after a restore, the script must remove it again",
                gone[0],
            )
        self._entries = len(state)
        trained = {name: value for name, value in state.items() if name not in self.frozen}
        return {name: v.detach() if is_torch_tensor(v) else v for name, v in trained.items()}

    def follow(self, earlier: Trained) -> None:
        """Takes the place of `earlier`, which has the same model, in the saves of one run."""
        earlier.state_dict()  # This finds what has changed.
        self.keep(self.frozen.keys() - earlier.frozen.keys())
        self.base.first = earlier.base.first

    def _changed(self, tensors: dict[str, Any]) -> list[str]:
        """The names of those frozen tensors that have changed."""
        changed, as_before = [], {}
        for name, tensor in tensors.items():
            before, local = self._checksums[name], local_part(tensor)
            is_written = tensor.requires_grad or _tensors.version(tensor) != self.frozen[name]
            # After a new sharding there is nothing to compare with.
            if is_written or _shapes(tensor) != before.shapes:
                changed.append(name)
            elif local is not None and (local.dtype, _order(local)) == (before.dtype, before.order):
                as_before[name] = local
            elif local is not None:
                self._checksums |= _checksums({name: tensor})
                changed += [] if _is_only_converted(local, before) else [name]
        rows = [(local, self._checksums[name].order) for name, local in as_before.items()]
        for (name, local), now in zip(as_before.items(), _sums(rows), strict=True):
            changed += [] if now == self._checksums[name].sums[local.dtype] else [name]
        return changed

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Loads the result of `state_dict`."""
        self.model.load_state_dict(state, strict=False)
        self.keep(state)

    def keep(self, names: Iterable[str]) -> None:
        """Puts these entries into all saves from now on."""
        if ties := {self._ties[name] for name in names if name in self.frozen}:
            for name in [name for name in self.frozen if self._ties[name] in ties]:
                del self.frozen[name]


class Base:
    """The hash of the frozen tensors. A restore onto others is refused."""

    def __init__(self, model: Any, tensors: dict[str, Any], left_out: Sized) -> None:
        self._model = model
        self._left_out = left_out
        self._names = set(_wrappers.plain(tensors))
        self._recomputed: dict[tuple[Method, bool, int], Identity] = {}
        #: The `probe` of each frozen tensor, with which an export checks the base model.
        self.probes: dict[str, int] = {}
        method = _base_hash.method_for(tensors)
        self.identity = _base_hash.identify(_used(tensors), method, self.probes)
        #: The identity in the first state that the script has used in this run.
        self.first = self.identity
        #: A checksum of how the tensors are divided among the ranks; None if none is.
        self.sharding = _sharding(tensors)

    @property
    def sha256(self) -> str:
        """The hash, which is the same on all ranks that have this base."""
        return self.identity.sha256

    def state_dict(self) -> dict[str, Any]:
        """The hash, and how many tensors are left out now: `tierkeep export` needs to know."""
        state: dict[str, Any] = {"sha256": self.sha256, "left_out": len(self._left_out)}
        if self.identity.scales:
            state["scales"] = self.identity.scales
        if self.first != self.identity:
            state["first"] = self.first.sha256
            state["first_scales"] = self.first.scales
        if self.sharding is not None:
            state["sharding"] = self.sharding
        return state

    def is_resharded(self, saved: Any) -> bool:
        """Whether this saved state records another sharding."""
        entries = dict(getattr(saved, "entries", ()))
        return bool(entries.get("sharding", self.sharding) != self.sharding)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Does nothing, because the plan of the restore has compared the hashes."""

    def differs(self, saved: Any) -> str | None:
        """Why a checkpoint with this saved state needs another base; None if it does not."""
        entries = dict(saved.entries) if isinstance(saved, _markers.Mapping) else {}
        newest = Identity(str(entries.get("sha256")), entries.get("scales", b""))
        accepted = [newest]
        if "first" in entries:
            accepted.append(Identity(entries["first"], entries.get("first_scales", b"")))

        def is_accepted(ours: Identity) -> bool:
            return any(map(ours.matches, accepted))

        if is_accepted(self.identity) or is_accepted(self.first):
            return None
        tensors = self._tensors()
        ours = self._identify_like(newest, _used(tensors))
        # The first releases hashed the unused tensors too.
        if is_accepted(ours) or is_accepted(self._identify_like(newest, tensors)):
            return None
        if newest.method is Method.BYTES and self._has_lost_its_bytes(tensors):
            logger.warning(
                "cannot check that this is the checkpoint's base model: an earlier release saved "
                "it, and frozen weights were cast or changed between the creation of the state "
                "and the restore. The job resumes, and its new checkpoints are checked again"
            )
            return None
        if ours.sha256 == newest.sha256:
            return "trained on quantized weights with other scales: load the same base model"
        is_same_method = newest.method is self.identity.method
        return (
            f"trained on frozen weights with the hash {newest.sha256[:12]}, and this model's have "
            f"{ours.sha256[:12]}: load the same base model, in the same dtype, and freeze the same "
            f"parameters{'' if is_same_method else '. Call restore before you cast the model'}"
        )

    def _tensors(self) -> dict[str, Any]:
        """The tensors of the base as they are now."""
        state = _modules.module_state(self._model)
        names = _wrappers.plain(state).items()
        return {name: state[name] for plain, name in names if plain in self._names}

    def _identify_like(self, saved: Identity, tensors: dict[str, Any]) -> Identity:
        hashes_scales = not saved.scales
        key = (saved.method, hashes_scales, len(tensors))
        if key not in self._recomputed:
            self._recomputed[key] = _base_hash.identify(tensors, saved.method, {}, hashes_scales)
        return self._recomputed[key]

    def _has_lost_its_bytes(self, tensors: dict[str, Any]) -> bool:
        """Whether an unsharded base is no longer the one that earlier releases would have hashed
        when the state was created.
        """
        if self.identity.method is not Method.WORDS:
            return False
        return self._identify_like(self.identity, _used(tensors)) != self.identity


def model_of(live: Any) -> Any:
    """The module inside a `Trained`; any other value itself."""
    return live.model if isinstance(live, Trained) else live


def split(name: str, model: Any) -> dict[str, Any]:
    """The entries of a state for what is trained of `model`, and for its base."""
    trained = Trained(model)
    return {name: trained, f"{name}_base": trained.base}


def _used(tensors: dict[str, Any]) -> dict[str, Any]:
    """PEFT trains a copy in place of an `original_module`, which is random if it is a new head."""
    return {name: value for name, value in tensors.items() if ".original_module." not in name}


def _sharding(tensors: dict[str, Any]) -> int | None:
    """The same on all ranks, so it does not count as a value that differs between them."""
    named = ((plain, tensors[name]) for plain, name in sorted(_wrappers.plain(tensors).items()))
    rows = [
        (name, tuple(tensor.device_mesh.shape), str(tensor.placements))
        for name, tensor in named
        if hasattr(tensor, "device_mesh")
    ]
    return zlib.crc32(repr(rows).encode()) if rows else None


def _is_below(name: str, parents: set[str]) -> bool:
    while name and name not in parents:
        name = name.rpartition(".")[0]
    return bool(name)


def local_part(tensor: Any) -> Any:
    """This rank's part of a tensor. None if its memory cannot be read."""
    local = getattr(tensor, "_local_tensor", tensor)
    if local.is_meta or not local.numel():
        return None
    if _encoded.is_composite(local):
        return local
    local = local.detach()  # This makes a plain tensor of a parameter of bitsandbytes.
    is_plain = type(local) in _types.plain_tensor_types()
    return local if is_plain and not _tensors.lacks_storage(local) else None


def _shapes(tensor: Any) -> tuple[Any, Any]:
    return tensor.shape, getattr(tensor, "_local_tensor", tensor).shape


def _order(local: Any) -> list[int]:
    """The dimensions in the order of memory."""
    if _encoded.is_composite(local):
        return []
    return sorted(range(local.ndim), key=local.stride, reverse=True)


def _checksums(tensors: dict[str, Any]) -> dict[str, _Checksums]:
    parts = {name: local for name, one in tensors.items() if (local := local_part(one)) is not None}
    rows = [(local, _order(local)) for local in parts.values()]
    found = {name: _Checksums(_shapes(tensor), None, [], {}) for name, tensor in tensors.items()}
    buffers: dict[Any, Any] = {}
    for name, (local, order), own in zip(parts, rows, _sums(rows), strict=True):
        sums = {local.dtype: own, **_sums_of_casts(local, order, buffers)}
        found[name] = _Checksums(found[name].shapes, local.dtype, order, sums)
    return found


def _sums_of_casts(local: Any, order: list[int], buffers: dict[Any, Any]) -> dict[Any, Any]:
    """A cast that loses bits cannot be undone, and must not hide a write. `buffers` keeps memory
    for each device between calls, because new pages take longer than the cast.
    """
    torch = sys.modules["torch"]
    if not local.is_floating_point() or _encoded.is_composite(local):
        return {}
    others = {torch.float32, torch.bfloat16, torch.float16} - {local.dtype}
    narrow = [dtype for dtype in others if dtype.itemsize <= local.dtype.itemsize]
    source, sums = local.detach().permute(order), {}
    for dtype in narrow:
        size = local.numel() * dtype.itemsize
        if len(buffers.get(local.device, ())) <= size:
            buffers.pop(local.device, None)
            buffers[local.device] = torch.empty(size + 4, dtype=torch.uint8, device=local.device)
        cast = buffers[local.device][:size].view(dtype).view(source.shape).copy_(source)
        [sums[dtype]] = word_sums.of([cast])
    return sums


def _is_only_converted(local: Any, before: _Checksums) -> bool:
    """A cast or another memory format is the script's, and happens again at the next start."""
    if local.dtype not in before.sums:
        if not before.sums or _encoded.is_composite(local):
            return True
        local = local.to(before.dtype)  # This undoes a cast to a wider type.
    return bool(_sums([(local, before.order)]) == [before.sums[local.dtype]])


def _sums(rows: list[tuple[Any, list[int]]]) -> list[Any]:
    """Sums of the bytes of tensors, each with its dimensions in an order. They show an update
    through `.data`, such as that of a teacher network.
    """
    dense = {}
    sums: dict[int, Any] = {}
    for index, (local, order) in enumerate(rows):
        if _encoded.is_composite(local):
            leaves = _tree.leaves(_encoded.encode(local))
            parts = [local_part(one) for _, one in leaves if is_torch_tensor(one)]
            sums[index] = _sums([(one, _order(one)) for one in parts if one is not None])
        else:
            dense[index] = local.permute(order)
    sums.update(zip(dense, word_sums.of([*dense.values()]), strict=True))
    return [sums[index] for index in range(len(rows))]
