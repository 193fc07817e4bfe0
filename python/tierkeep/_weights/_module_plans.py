"""Plans a torch module for `init_from`, and checks the base that `trainable_only` leaves out."""

from __future__ import annotations

import collections
from collections.abc import Callable, Mapping
from typing import Any

from tierkeep._restore._context import Context
from tierkeep._restore._modules import ModulePlan
from tierkeep._state._paths import Keys
from tierkeep._state.torch import _modules, _shard_sums, _tensors
from tierkeep._state.torch._trained import Trained
from tierkeep._weights._matching import Match
from tierkeep._weights._view import View


def has_own_loader(module: Any) -> bool:
    """Whether code of the module may rename, convert or supply entries while it loads."""
    parts = list(module.modules())
    hooks = [hook for one in parts for hook in _modules.hooks_of(one, "_load_state_dict_pre_hooks")]
    sources = [getattr(hook, "__module__", "") or "" for hook in hooks]
    return (
        bool(_modules.custom_code(module).loaders)
        or any(source.startswith("torch.nn.utils.") for source in sources)
        or any(name.endswith("_extra_state") for name in _modules.module_state(module))
    )


class LoaderPlan(ModulePlan):
    """Gives a module all entries of a file, as `load_state_dict(torch.load(file))` does. Only that
    call shows what is missing.

    Args:
        saved: the dict as it was loaded, which has the layers' versions and their extra state.
        report: gets the missing and the unused names. If it raises, the restore is undone.
    """

    def __init__(
        self,
        context: Context,
        live: Any,
        keys: Keys,
        saved: Mapping[str, Any],
        report: Callable[[list[str], list[str]], None],
    ) -> None:
        super().__init__(context, live, keys)
        self._saved, self._report = saved, report

    def _load(self, strict: bool) -> None:
        state: Any = collections.OrderedDict((key, make()) for key, make in self._makes.items())
        for key, value in self._saved.items():
            if str(key).endswith("_extra_state"):
                state.setdefault(key, value)
        if hasattr(self._saved, "_metadata"):
            state._metadata = self._saved._metadata
        given, before = set(state), _modules.own_tensors(self._live)
        versions = {name: tensor._version for name, tensor in before.items()}
        result = self._live.load_state_dict(state, strict=False)
        after = _modules.own_tensors(self._live)
        # An override may return nothing, and a hook may write to a tensor itself.
        missing = getattr(result, "missing_keys", [n for n in self._current if n not in given])
        written = {
            n for n, t in after.items() if t._version != versions.get(n) or t is not before[n]
        }
        unused = list(getattr(result, "unexpected_keys", ()))
        self._report([name for name in missing if name not in written], unused)


def unloaded_frozen(view: View, found: Match, live: Trained) -> list[str]:
    """The names of the frozen tensors that have other values in the source. Filling them would not
    help, because checkpoints leave them out and a resumed run does not read the source.
    """
    parts = {}
    for key, tensor in _modules.module_state(live.model).items():
        if key not in live.frozen or key not in found.names:
            continue
        shape = view.tensors[found.names[key]][1]
        # Quantized weights have another shape or dtype, and cannot be compared.
        if shape[1:] != tuple(tensor.shape[1:]) or 0 in shape or not tensor.is_floating_point():
            continue
        must_gather = hasattr(tensor, "full_tensor") and not _shard_sums.is_sharded(tensor)
        ours = tensor.full_tensor() if must_gather else tensor
        theirs = view.tensor(found.names[key]).to(tensor.dtype).reshape(shape or (1,))
        differs = False
        for start, box in _shard_sums.boxes_of(ours):
            part = theirs[_tensors.box_index(start, box.shape)]
            # The vocabulary may have grown.
            differs |= not part.float().equal(box[: len(part)].cpu().float())
        parts[key] = _shard_sums.holders(ours), differs
    differ = _shard_sums.merged(parts, any)
    return [key for key in parts if differ[key]]
