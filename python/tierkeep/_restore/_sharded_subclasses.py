"""Plans a sharded tensor whose saved or live shards are subclasses with several parts.

# Invariants

- A rank that has saved the shard that it needs gets the saved parts, bit for bit.
- Any other shard is put together in new memory before the restore changes anything, because its
  class may refuse.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from tierkeep._base import _advice
from tierkeep._restore._builder import Make
from tierkeep._restore._context import Context
from tierkeep._restore._loads import is_same
from tierkeep._restore._saved_shards import CannotReshardError
from tierkeep._state import _encoded, _markers, _sharded, _subclasses, _types
from tierkeep._state._paths import Keys, place
from tierkeep._state.torch import _tensors
from tierkeep.errors import InvalidError


@dataclass(slots=True)
class NewMoment:
    """Stands for a moment that an optimizer has not created yet."""

    param: Any
    #: Returns this rank's shard of the moment as the optimizer would create it.
    create: Callable[[], Any]


def applies(context: Context, saved: Any, live: Any) -> bool:
    """Whether `planned` must plan this value."""
    if isinstance(live, NewMoment):
        return True
    kind = _encoded.kind_of(saved)
    is_plain = isinstance(saved, _markers.Tensor)
    if kind not in (_encoded.ShardedSubclass, _encoded.Subclass) and not is_plain:
        return False
    if not _types.is_torch_tensor(live):
        return False
    is_sharded = _is_dtensor(live)
    if not is_plain:
        return is_sharded or kind is _encoded.ShardedSubclass
    if is_sharded and _subclasses.has_parts(_sharded.local_of(live)):
        return True
    return is_mixed(context, saved, live)


def is_mixed(context: Context, saved: _markers.Tensor, live: Any) -> bool:
    """Whether `live` needs other ranks' shards of the plain tensor `saved`, and some of these are
    subclasses. torchao quantizes only shards of certain sizes.
    """
    if not saved.name.endswith("#") or not (_tensors.is_dense(live) or _is_dtensor(live)):
        return False
    try:
        box = _box_of(live)
    except InvalidError:
        return False  # The plan of a plain tensor handles or reports it.
    if box is None:
        return False
    return context.shards.may_need_subclass(saved, box.offset, tuple(box.local.shape))


def planned(context: Context, saved: Any, live: Any, keys: Keys, *, in_place: bool) -> Make:
    """Plans `saved` for the tensor or the `NewMoment` `live`. Without `in_place`, the result is a
    new tensor that is sharded like `live`.
    """
    is_new = isinstance(live, NewMoment)
    like = live.param if is_new else live
    in_place = in_place and not is_new
    shape = context.shards.form(saved, keys).shape
    if shape != tuple(like.shape):
        what = f"saved with shape {list(shape)}, in the state {list(like.shape)}"
        context.differences.add(keys, what)
        return lambda: like
    try:
        box = _box_of(like)
    except InvalidError as error:
        raise InvalidError(f"cannot restore {place(keys)}: {error}") from None
    context.copies.fitting.append(keys)
    context.copies.has_subclasses = True
    context.builder.matched[keys] = getattr(saved, "name", place(keys))
    if box is None:
        empty = _sharded.empty_plain_like(like, like.dtype) if is_new else like
        return lambda: empty
    shard = _own_shard(context, saved, box, keys)
    if in_place and shard is not None and _has_same_parts(context, shard, box.local, keys):
        _fill_parts(context, shard, box.local, keys)
        return lambda: like
    if shard is not None and (is_new or _is_same_class(shard, box.local)):
        make = context.builder.make(shard, keys, None if is_new else box.local)
    else:
        create = live.create if is_new else lambda: box.local
        make = _resharded(context, saved, create, box.offset, keys)

    def local() -> Any:
        return _subclasses.mapped(make(), lambda part: part.to(like.device))

    if in_place:
        context.last.append(lambda: _tensors.assign(box.local, local()))
        return lambda: like
    if _is_dtensor(like):
        return lambda: _sharded.with_local(like, local())
    return local


def _is_dtensor(live: Any) -> bool:
    return hasattr(live, "device_mesh") and hasattr(live, "to_local")


def _box_of(live: Any) -> _sharded.Box | None:
    sharded = _sharded.layout_of(live)
    if sharded is None:
        return _sharded.Box((0,) * live.ndim, _subclasses.unwrapped(live), ())
    if len(sharded.boxes) > 1:
        raise InvalidError(
            "it was saved as a tensor subclass, and has several shards on this rank: restore it "
            "into a DTensor with one shard on each rank"
        )
    return sharded.boxes[0] if sharded.boxes else None


def _own_shard(context: Context, saved: Any, box: _sharded.Box, keys: Keys) -> Any:
    """The marker of the subclass that this rank has saved for `box`; None if there is none."""
    for shard in context.shards.own(saved, keys):
        is_here = shard.offset == box.offset and shard.size == tuple(box.local.shape)
        if is_here and _encoded.kind_of(shard.saved):
            return shard.saved
    return None


def _is_same_class(saved: Any, live: Any) -> bool:
    return bool(_markers.here(saved.fields["type_name"]) == _types.name_of(type(live)))


def _parts_of(saved: Any) -> dict[str, Any]:
    rows = _markers.here(saved.fields["tensors"]).entries
    return {name: _markers.here(part) for name, part in rows}


def _has_same_parts(context: Context, saved: Any, live: Any, keys: Keys) -> bool:
    """Whether `saved` and `live` differ only in the bytes of their parts."""
    if isinstance(saved, _markers.Tensor):
        if not _tensors.is_dense(live):
            return False
        return context.shards.form(saved, keys) == (tuple(live.shape), live.dtype)
    if _encoded.kind_of(saved) is not _encoded.Subclass or not _is_same_class(saved, live):
        return False
    parts, settings = _subclasses.flattened(live)
    builder = context.shards.new_builder()
    make = builder.make(saved.fields["context"], keys, settings)
    if builder.targets or not is_same(make(), settings):
        return False
    saved_parts = _parts_of(saved)
    if saved_parts.keys() != parts.keys():
        return False
    return all(_has_same_parts(context, saved_parts[name], parts[name], keys) for name in parts)


def _fill_parts(context: Context, saved: Any, live: Any, keys: Keys) -> None:
    if isinstance(saved, _markers.Tensor):
        context.copies.into(saved, live, keys)
        return
    for name, part in _parts_of(saved).items():
        _fill_parts(context, part, getattr(live, name), (*keys, name))


def _resharded(
    context: Context, saved: Any, create: Callable[[], Any], offset: tuple[int, ...], keys: Keys
) -> Make:
    @functools.cache
    def make() -> Any:
        target = _subclasses.mapped(create(), lambda part: part.detach().to("cpu", copy=True))
        context.shards.read_into(target, offset, saved, keys)
        return target

    def check() -> None:
        try:
            make()
        except CannotReshardError as error:
            advice = _advice.offer_exclusion(", or leave it out with {}", place(keys))
            context.differences.add(keys, str(error).removeprefix(f"{place(keys)}: ") + advice)

    context.checks.append(check)
    return make
