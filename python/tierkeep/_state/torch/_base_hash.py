"""Identifies the frozen weights of a model, without copying them from their device.

# Invariants

- Checkpoints store these hashes, so the result of a `Method` must never change.
- A hash is computed with integers, and does not depend on wrappers, devices or memory layouts.
- Double quantization subtracts a mean from a weight's scales, and the last bits of a mean depend on
  the GPU model. So these scales are not hashed: a summary of them is compared with a tolerance.
"""

from __future__ import annotations

import enum
import hashlib
import json
import math
import struct
import sys
import zlib
from typing import Any, NamedTuple

from tierkeep._device import sums as word_sums
from tierkeep._state import _encoded, _tree, _types
from tierkeep._state.torch import _shard_sums, _tensors, _wrappers
from tierkeep.errors import InvalidError

#: A number that summarizes scales, and by how much it may differ.
_SCALE = struct.Struct("<ff")
#: Relative to a mean in float32. Another order of its sum changes it by about 1e-7.
_TOLERANCE = 1e-4
#: The parts of a weight with double quantization that are not hashed.
_OF_BITSANDBYTES = ("absmax", "nested_absmax", "nested_quant_map")
_OF_TORCHAO = ("scaler_mean", "quantized_scalers", "quantization_factor")


class Method(enum.Enum):
    """What is hashed of each tensor. The value ends the hash."""

    #: For a sharded model: `_shard_sums.summarize`.
    SUMS = "-sums"
    #: For any other: `word_sums.of`.
    WORDS = "-words"
    #: All bytes, on the host. Only for checkpoints of earlier releases.
    BYTES = ""


class Identity(NamedTuple):
    """What a checkpoint records about its base."""

    sha256: str
    #: Rows of `_SCALE`. Empty if the hash covers everything.
    scales: bytes = b""

    @property
    def method(self) -> Method:
        """How the hash was computed."""
        return next(method for method in Method if self.sha256.endswith(method.value))

    def matches(self, other: Identity) -> bool:
        """Whether both come from the same weights."""
        if self == other:
            return True
        if self.sha256 != other.sha256 or len(self.scales) != len(other.scales):
            return False
        rows = zip(_SCALE.iter_unpack(self.scales), _SCALE.iter_unpack(other.scales), strict=True)
        return all(abs(ours - theirs) <= tolerance for (ours, tolerance), (theirs, _) in rows)


def method_for(tensors: dict[str, Any]) -> Method:
    """The method for new checkpoints."""
    if not tensors:
        return Method.BYTES  # `tierkeep export` knows this hash of nothing.
    return Method.SUMS if any(map(_shard_sums.is_sharded, tensors.values())) else Method.WORDS


def identify(
    tensors: dict[str, Any], method: Method, probes: dict[str, int], hashes_scales: bool = False
) -> Identity:
    """Hashes `tensors`, and adds their `probe`s to `probes`. If they are sharded, all ranks must
    call this together. `hashes_scales` is what earlier releases did.
    """
    _check_storages(tensors)
    scales = b""
    if not hashes_scales:
        tensors, scales = _split_bitsandbytes(tensors)
    sharded = {
        name: (_shard_sums.holders(tensor), _summary(tensor))
        for name, tensor in tensors.items()
        if method is Method.SUMS and _shard_sums.is_sharded(tensor)
    }
    sums = _shard_sums.merged(sharded, _shard_sums.add_up)
    plain_ones = {
        name: tensor.detach()
        for name, tensor in tensors.items()
        if method is Method.WORDS and _tensors.is_dense(tensor) and not tensor.is_quantized
    }
    words = dict(zip(plain_ones, word_sums.of([*plain_ones.values()]), strict=True))
    digest = hashlib.sha256()
    for plain, name in sorted(_wrappers.plain(tensors).items()):
        tensor = tensors[name].detach()
        if hasattr(tensor, "full_tensor") and name not in sums:
            tensor = tensor.full_tensor()
        if _encoded.is_composite(tensor):
            inner = _identify_composite(plain, tensor, method, hashes_scales)
            digest.update(inner.sha256.encode())
            scales += inner.scales
            continue
        digest.update(f"{plain} {tensor.dtype} {list(tensor.shape)}\n".encode())
        if method is Method.SUMS:
            total, crc = sums.get(name) or _shard_sums.add_up([_summary(tensor)])
            digest.update(f"{total}\n".encode())
        elif method is Method.WORDS:
            total = words[name] if name in words else word_sums.of([tensor])[0]
            digest.update(f"{total}\n".encode())
        else:
            flat = tensor.cpu().contiguous().reshape(-1)
            digest.update(flat.view(sys.modules["torch"].uint8).numpy())
        if _has_probe(tensor):
            probes[name] = crc if method is Method.SUMS else probe(tensor)
    return Identity(digest.hexdigest() + method.value, scales)


def _check_storages(tensors: dict[str, Any]) -> None:
    for name, tensor in tensors.items():
        if _tensors.lacks_storage(getattr(tensor, "_local_tensor", tensor).detach()):
            raise InvalidError(
                f"cannot hash the frozen tensor {name}: its storage was freed or is too small. "
                "Load the tensor back before you create the state"
            )


def _identify_composite(name: str, tensor: Any, method: Method, hashes_scales: bool) -> Identity:
    torch = sys.modules["torch"]
    leaves = _tree.leaves(_encoded.encode(tensor))
    parts = {keys: part for keys, part in leaves if _types.is_torch_tensor(part)}
    scales = b""
    if not hashes_scales and all(("tensors", key) in parts for key in _OF_TORCHAO):
        mean, *_ = [parts.pop(("tensors", key)) for key in _OF_TORCHAO]
        tolerance = max(_TOLERANCE, 2 * torch.finfo(mean.dtype).eps)
        scales = _SCALE.pack(float(mean), tolerance * float(mean))
    named = {f"{name}{keys}": part for keys, part in parts.items()}
    inner = identify(named, method, {}, hashes_scales)
    return Identity(inner.sha256, scales + inner.scales)


def _split_bitsandbytes(tensors: dict[str, Any]) -> tuple[dict[str, Any], bytes]:
    """The tensors without the scales of double quantization, and the summary of those."""
    rest = dict(tensors)
    rows = []
    for _, name in sorted(_wrappers.plain(tensors).items()):
        weight, is_settings, _ = name.partition(".quant_state.bitsandbytes__")
        if not is_settings or f"{weight}.nested_absmax" not in tensors:
            continue
        mean = json.loads(bytes(rest.pop(name).tolist()))["nested_offset"]
        # The largest distance from the mean in each block of scales.
        spreads = tensors[f"{weight}.nested_absmax"].tolist()
        for value in (mean, math.fsum(spreads) / len(spreads)):
            rows.append(_SCALE.pack(value, _TOLERANCE * max(mean, value)))
        for key in _OF_BITSANDBYTES:
            rest.pop(f"{weight}.{key}", None)
    return rest, b"".join(rows)


def probe(tensor: Any) -> int:
    """A checksum of some values of a tensor."""
    some = tensor.detach().reshape(-1)[:: _probe_step(tensor)]
    return zlib.crc32(some.cpu().float().numpy().tobytes())


def _probe_step(tensor: Any) -> int:
    return int(tensor.numel()) // 1024 | 1


def _has_probe(tensor: Any) -> bool:
    return bool(tensor.is_floating_point() and tensor.element_size() > 1)


def _summary(tensor: Any) -> Any:
    return _shard_sums.summarize(tensor, _probe_step(tensor) if _has_probe(tensor) else None)
