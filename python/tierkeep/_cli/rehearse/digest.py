"""Checksums of a live state, and of what the script has outside of it.

Every byte of the state counts. A value that cannot be read raises an error, so it never passes as
equal. The values outside the state explain a difference, and are read as far as possible.
"""

from __future__ import annotations

import contextlib
import enum
import gc
import hashlib
import io
import itertools
import re
import sys
import types
from collections.abc import Iterator
from typing import Any

from tierkeep._run.checks import missing
from tierkeep._state import _encoded, _jax, _jax_refs, _markers, _sharded, _tree, _types, _variables
from tierkeep._state._paths import Keys
from tierkeep._state._rng import imported_states
from tierkeep._state.torch import _data_position, _tensors
from tierkeep._tierkeep import join_path

#: Maps paths to short values as Python prints them, and to `<dtype[shape] checksum>` for tensors.
#: A tensor of floats is followed by its `numbers`.
Digest = dict[str, str]

#: The usual names of the variable that counts epochs. It decides when training ends.
EPOCH = re.compile(r"(\w+\.)?(cur_|current_|i_)?ep(och)?(_?(i|id|idx|index|num))?")

_TEXT_MAX = 60
#: The limits for one variable, which may be a dataset.
_BYTES_MAX = 64 << 20
_VALUES_MAX = 2000
#: A prime, so that no sum covers just one column of a matrix.
_SUMS = 13
_ZIP = b"PK\x03\x04"
#: A word in the paths of a saved object, by its kind.
_SIGNS = {"optimizer": "param_groups", "scheduler": "last_epoch", "module": "n_averaged"}


def _checksum(data: Any) -> str:
    return hashlib.sha256(data).hexdigest()[:24]


def _text(value: Any) -> str:
    text = ascii(value)
    if type(value) is str and value:  # The report shows digests, and a string may be a secret.
        return f"<string {_checksum(text.encode())}>"
    return text if len(text) <= _TEXT_MAX else f"<value {_checksum(text.encode())}>"


def _numbers(flat: Any, form: str) -> str:
    library = sys.modules["torch" if hasattr(flat, "detach") else "numpy"]
    bits = {"float64": 52, "float32": 23, "float16": 10, "bfloat16": 7}.get(form.split("[")[0], 3)
    largest, sums = 0.0, [0.0] * _SUMS
    for at in range(0, len(flat), _SUMS << 14):
        part = flat[at : at + (_SUMS << 14)]
        part = part.double() if hasattr(part, "double") else part.astype(float)
        part = library.nan_to_num(part, posinf=0, neginf=0)
        largest = max(largest, float(abs(part).max()))
        sums = [total + float(part[n::_SUMS].sum()) for n, total in enumerate(sums)]
    return ",".join(map(repr, [largest / 2**bits, *sums]))


def numbers(value: str) -> list[float]:
    """For the digest of a tensor of floats: its largest rounding error, and some partial sums. The
    distance between these lists estimates the distance between two tensors. Otherwise empty.
    """
    text = value.partition(">")[2] if value.startswith(("<float", "<bfloat")) else ""
    return list(map(float, text.split(","))) if text else []


class _Walk:
    """With `is_variable`, reads only containers, numbers and tensors, and only up to the limits."""

    def __init__(self, value: Any, is_variable: bool = False, keys: Keys = ()) -> None:
        self.digest: Digest = {}
        self._is_variable, self._bytes, self._values = is_variable, 0, 0
        self._visit(value, keys, ())

    def _visit(self, live: Any, keys: Keys, parents: tuple[int, ...]) -> None:
        self._values += 1
        found = "<cycle>" if id(live) in parents else self._read(live)
        if isinstance(found, str):
            self.digest[join_path(keys)] = found
            return
        for key, child in _tree.items(found):
            if self._is_variable and self._values > _VALUES_MAX:
                return
            name = () if key is ... else (key if type(key) in (str, int) else repr(key),)
            if name != (_markers.PER_RANK,):
                self._visit(child, (*keys, *name), (*parents, id(live)))

    def _read(self, live: Any) -> str | _tree.Children:
        """The digest of a leaf, or the children. The key `...` adds nothing to the path."""
        if type(live) is bytes:
            return _torch_file(live) or f"<bytes {_checksum(live)}>"
        if type(live) in _tree.SCALARS or isinstance(live, enum.Enum):
            return _text(live)
        if (sharded := _sharded.layout_of(live)) is not None:
            return _parts([box.local for box in sharded.boxes])
        if _jax.is_key(live) or _encoded.is_composite(live):
            return {...: _encoded.encode(live)}
        if _tree.is_tensor(live):
            return self._tensor(_jax_refs.current(live))
        if (below := _tree.children(live)) is not None:
            is_long = not self._is_variable and not isinstance(below, dict) and len(below) > 64
            return _text(below) if is_long and _tree.are_scalars(below) else below
        if self._is_variable:
            return _other_variable(live)
        if _tree.is_object(live):
            return {...: live.state_dict()}
        if (encoded := _encoded.encode(live, in_node=True)) is not None:
            return {...: encoded[-1]}
        if isinstance(live, set | frozenset):
            return _text(sorted(repr(_Walk(item).digest) for item in live))
        # The bytes of a pickle would depend on which equal strings are the same object.
        reduced = live.__reduce_ex__(4)
        if isinstance(reduced, str):
            return reduced
        parts = [list(part) if isinstance(part, Iterator) else part for part in reduced[1:]]
        return {type(live).__name__: parts}

    def _tensor(self, live: Any) -> str | _tree.Children:
        if self._is_variable:
            self._bytes += live.nbytes
            if self._bytes > _BYTES_MAX:
                return ()
        if _jax.is_array(live):
            shards = [shard.data for shard in live.addressable_shards]
            return _parts([_types.library("numpy").asarray(shard) for shard in shards])
        form = f"{str(live.dtype).removeprefix('torch.')}{list(live.shape)}"
        if not hasattr(live, "detach"):
            if live.dtype.hasobject:
                return {...: live.tolist()}
            flat = live.ravel()
            data = flat.view("u1")
        elif live.is_meta or _tensors.lacks_storage(live):
            return ()  # A save refuses it.
        else:
            torch = sys.modules["torch"]
            flat = torch.empty(live.shape, dtype=live.dtype, device="cpu").copy_(live.detach())
            flat = flat.view(-1)
            data = flat.view(torch.uint8).numpy()
        if not live.shape:
            return _text(flat.item())
        if form.startswith(("float", "bfloat")) and "_x2" not in form:  # That is a packed pair.
            return f"<{form} {_checksum(data)}>{_numbers(flat, form)}"
        return (form.startswith("uint8") and _torch_file(data)) or f"<{form} {_checksum(data)}>"


def _other_variable(live: Any) -> str | _tree.Children:
    """The digest of a variable that is no container or tensor, as far as it has one."""
    if type(live).__module__ == "numpy" or type(live) is itertools.count:
        return _text(live)
    if isinstance(live, set):
        return f"<set of {len(live)}>"
    if isinstance(live, types.GeneratorType) and live.gi_frame is not None:
        return {key: value for key, value in live.gi_frame.f_locals.items() if type(value) is int}
    return ()


def _parts(parts: list[Any]) -> _tree.Children:
    return {...: parts[0]} if len(parts) == 1 else parts


def _torch_file(data: Any) -> _tree.Children | None:
    """The content of bytes from `torch.save`, which some frameworks hand to tierkeep."""
    if bytes(data[: len(_ZIP)]) == _ZIP and (torch := _types.torch_if_imported()):
        with contextlib.suppress(Exception):  # Then the bytes are compared.
            return {...: torch.load(io.BytesIO(data), map_location="cpu", weights_only=True)}
    return None


@contextlib.contextmanager
def unnoticed() -> Iterator[None]:
    """Undoes the random number that `state_dict` draws in a loader that has not started."""
    torch = _types.torch_if_imported()
    with torch.random.fork_rng(devices=[]) if torch else contextlib.nullcontext():
        yield


def of(state: Any) -> Digest:
    return _Walk(state).digest


def of_restored(state: Any) -> Digest:
    """Only tensors, modules and optimizers: `state_dict` would start a restored loader early."""
    found = {}
    for keys, live in _tree.leaves(state):
        if _tree.is_tensor(live) or _variables.kind_of(live) in ("module", "optimizer"):
            with contextlib.suppress(Exception):  # The script has yet to fill it.
                found.update(_Walk(live, keys=keys).digest)
    return found


def loader_iterators() -> list[Any]:
    """The unfinished iterators of PyTorch's loaders. A `for` loop has no variable for its own."""
    module = sys.modules.get("torch.utils.data.dataloader")
    kinds = [vars(module)["_BaseDataLoaderIter"]] if module else []
    for kind in kinds:
        kinds += kind.__subclasses__()
    known = set(map(id, kinds))
    found = [one for one in gc.get_objects() if id(type(one)) in known] if known else []
    return [
        one for one in found if vars(one).get("_num_yielded") and not vars(one).get("_finished")
    ]


def variables() -> dict[str, Any]:
    """The script's variables, and those in its own closures and instances of its own classes."""
    found = dict(_variables.variables())
    found |= dict(_cells(found))
    for name, value in _variables.reachable([*found.items(), *_callbacks()], _is_of_script):
        if _is_of_script(value):
            members = _variables.attributes(value).items()
            found.update((f"{name}.{key}", member) for key, member in members)
    return {name: value for name, value in found.items() if not _is_bookkeeping(value)}


def _callbacks() -> Iterator[tuple[str, Any]]:
    """The callbacks of the trainers on the stack. A script rarely keeps a variable for them."""
    for frame in _variables.frames():
        if frame.f_code.co_varnames[:1] == ("self",):
            owner = dict(_variables.locals_of(frame)).get("self")
            callbacks = _variables.attributes(owner).get("callbacks")
            if type(callbacks) is list:
                yield from ((type(one).__name__, one) for one in callbacks)


def _cells(known: dict[str, Any]) -> Iterator[tuple[str, Any]]:
    """The variables that the script's functions enclose, unless they are `known`."""
    for frame in _variables.script_frames():
        named = (*frame.f_globals.items(), *_variables.locals_of(frame))
        for name, function in named:
            if type(function) is not types.FunctionType or not function.__closure__:
                continue
            if _is_script_module(str(function.__globals__.get("__name__"))):
                for key, cell in zip(
                    function.__code__.co_freevars, function.__closure__, strict=True
                ):
                    with contextlib.suppress(ValueError):  # The cell is empty.
                        if known.get(key, cell) is not cell.cell_contents:
                            yield f"{name}.{key}", cell.cell_contents


def _is_bookkeeping(value: Any) -> bool:
    """The Trainer passes its state to the callback, which saves a more recent form of it."""
    return _variables.is_ours(value) or type(value).__module__ == "transformers.trainer_callback"


def first_epochs() -> dict[str, str]:
    """The script's epoch counters that may still have their first value."""
    named = ((name, value) for name, value in variables().items() if EPOCH.fullmatch(name))
    return {name: str(value) for name, value in named if type(value) is int and value in (0, 1)}


def _is_of_script(value: Any) -> bool:
    name = str(type(value).__module__)
    return name in ("types", "argparse") or _is_script_module(name)


def _is_script_module(name: str) -> bool:
    is_library = "-packages/" in str(getattr(sys.modules.get(name), "__file__", "-packages/"))
    is_standard = name.partition(".")[0] in sys.stdlib_module_names
    return name == "__main__" or not (is_library or is_standard or name.startswith("tierkeep."))


def of_variables() -> dict[str, Digest]:
    """The digests of the script's variables that have one."""
    found = {}
    for name, value in variables().items():
        with contextlib.suppress(Exception):
            if digest := _Walk(value, is_variable=True).digest:
                found[name] = digest
    return found


def outside() -> dict[str, tuple[str, Digest]]:
    """The kind and the digest of the script's objects, variables and generators, by name."""
    found = {f"{k} (global)": ("random state", of(v)) for k, v in imported_states().items()}
    found.update((name, ("variable", digest)) for name, digest in of_variables().items())
    for name, kind, value in _variables.training_objects():
        with contextlib.suppress(Exception):
            found[name] = kind, of(_progress(kind, value))
            if kind == "data loader" and not _tree.is_object(value) and value.generator:
                found[f"{name}.generator"] = "random number generator", of(value.generator)
    plain = [vars(one)["_num_yielded"] for one in loader_iterators() if not _tree.is_object(one)]
    if plain:
        found["DataLoader"] = "position", of(sorted(plain))
    return found


def unsaved(state: Any, inside: Digest) -> list[str]:
    """The optimizers, schedulers and modules that `state` lacks. `inside` is its digest."""
    return [
        name
        for name, kind, has_other in missing.unsaved(state)
        # A framework may hand over a copy, under other names or as bytes.
        if kind in _SIGNS
        if (has_other and kind != "module") or not any(_SIGNS[kind] in path for path in inside)
    ]


def has_optimizer() -> bool:
    """Whether the script has an optimizer of PyTorch."""
    return any(_types.is_optimizer(value) for _, _, value in _variables.training_objects())


def _progress(kind: str, value: Any) -> Any:
    """The part of an object that training changes. `state_dict` of a module may be a collective."""
    if kind == "module" and hasattr(type(value), "named_parameters"):
        return dict([*value.named_parameters(), *value.named_buffers()])
    if _types.is_optimizer(value):
        return [value.state.get(p, {}) for group in value.param_groups for p in group["params"]]
    if kind == "scheduler":
        return {key: vars(value).get(key) for key in ("last_epoch", "best", "num_bad_epochs")}
    if _data_position.is_loader(value):
        return value if _data_position.is_iterating(value) else ()
    return () if kind == "data loader" and not _tree.is_object(value) else value
