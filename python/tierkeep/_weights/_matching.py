"""Decides which tensors of a source belong to which tensors of a state. Never guesses: if two
answers are about as good, it raises an error that names both.
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Collection, Mapping
from typing import Any

from tierkeep._base import _advice
from tierkeep._base._advice import some
from tierkeep._state._paths import Keys
from tierkeep._state.models._compat import reported
from tierkeep._state.torch import _modules, _optimizers, _wrappers
from tierkeep._tierkeep import join_path
from tierkeep._weights import _libraries
from tierkeep._weights._files import Weights
from tierkeep._weights._libraries import Names
from tierkeep._weights._view import View
from tierkeep.errors import MismatchError, TierkeepError

# Unlike in a restore, both copies of a module in PEFT's `modules_to_save` get the base's weights.
_WRAPPERS = re.compile(
    r"(?<![^.])(?:_orig_mod|_checkpoint_wrapped_module|_fsdp_wrapped_module"
    r"|base_layer|original_module|modules_to_save\.[^.]+)\."
)
_AVERAGE = re.compile(r"(?<![a-z])(ema|swa)|Ema|EMA|SWA|avg|averag|shadow|teacher")


@dataclasses.dataclass(slots=True)
class Match:
    """The tensors of a source for one module."""

    #: By their names in the live module.
    names: Names
    #: The other tensors in the same dict of the source.
    unused: Names
    #: The path of that dict.
    group: str = ""
    #: The model's library has given the names. Its loader would cast, and run no hooks.
    by_library: bool = False
    #: The live names that the source need not have, and whether a warning lists them even so.
    optional: dict[str, bool] = dataclasses.field(default_factory=dict)


def grouped(paths: Mapping[str, str]) -> dict[str, Names]:
    """Groups the paths of tensors by the dict that they are in."""
    groups: dict[str, Names] = {}
    for path, name in paths.items():
        group, _, key = path.rpartition("/")
        groups.setdefault(group, {})[_unescaped(key)] = name
    return groups


def _unescaped(path: str) -> str:
    return re.sub("~[s012]", lambda m: {"~s": "", "~0": "~", "~1": "/", "~2": "#"}[m[0]], path)


def for_module(
    view: View, groups: Mapping[str, Names], module: Any, path: str, only: bool
) -> Match:
    """Matches the dict that the source has at the module's `path`. For the `only` module of a
    state, any other dict may serve.
    """
    live = _modules.module_state(module)
    own = match(view, groups.get(path, {}), module, live)
    own.group = path
    if own.names or not only or (path and path in groups):
        return own
    # Skips the moments of an optimizer, which has one small dict for each parameter.
    groups = {at: one for at, one in groups.items() if not one.keys() & _optimizers.MOMENTS}
    matches = [
        dataclasses.replace(match(view, names, module, live), group=group)
        for group, names in groups.items()
    ]
    best = max(matches, key=lambda one: len(one.names), default=own)
    if not best.names and len(matches) > 1:
        return own
    plain = _wrappers.plain(live).keys()
    rivals = [
        one.group
        for one in matches
        if 2 * max(len(one.names), len(plain & endings(groups[one.group]))) >= len(best.names)
    ]
    if len(rivals) > 1:
        how = suggested_rename(rivals, path)
        raise ambiguous(path, [group or "the top level" for group in rivals], how)
    return best


def suggested_rename(candidates: Collection[str], path: str) -> str:
    """The argument that chooses the likeliest of the source's dicts for the state's `path`. That is
    an average of the weights only if the state has an average there.
    """
    is_average = bool(_AVERAGE.search(path))
    best = min(candidates, key=lambda one: (bool(_AVERAGE.search(one)) != is_average, len(one)))
    if not best:
        return f"rename=lambda name: name if '/' in name else {path + '/'!r} + name"
    return f"rename={{{best!r}: {path!r}}}"


def endings(names: Collection[str]) -> set[str]:
    """The names without a prefix of up to two parts, such as a trainer's wrapper adds."""
    return {name.split(".", depth)[-1] for name in names for depth in (1, 2)}


def ambiguous(path: str, candidates: list[str], how: str) -> MismatchError:
    """The error for a part of the state that several parts of the source would fit."""
    what = f"{path or 'the state'}: several candidates fit: {some(candidates, 10)}"
    return MismatchError(what + _advice.offer(". Choose one, as in {}", how), [what])


def match(view: View, names: Names, module: Any, live: Mapping[str, Any]) -> Match:
    """Matches one dict of the source with a module, whose `state_dict()` is `live`."""
    moved = dict(_wrappers.aligned(list(names.items()), live))
    best = _split(moved, live)
    file = view.base if isinstance(view.base, Weights) else None
    if not names:
        return best
    if file is not None and file.adapter is not None:
        return _of_adapter(view, names, module, live, file.adapter)
    is_published = file is not None and file.is_published

    def score(one: Match) -> tuple[int, int]:
        shapes = ((live[key], view.tensors[name][1]) for key, name in one.names.items())
        return len(one.names), sum(_shape(tensor) == shape for tensor, shape in shapes)

    # A `state_dict()` must not be converted again, because some conversions keep name and shape.
    for rules in (True,) if is_published else (False, True) if file else (False,):
        if not is_published and score(best)[1] == len(live):
            break
        other = _of_libraries(view, names, module, live, rules)
        if other.names and (
            score(other) > score(best) or (is_published and len(other.names) >= len(best.names))
        ):
            best = other
    return best


def _shape(tensor: Any) -> tuple[int, ...] | None:
    try:
        return tuple(tensor.shape)
    except (AttributeError, RuntimeError):  # Extra state, or a lazy parameter.
        return None


def _split(names: Names, live: Collection[str]) -> Match:
    unused = {key: name for key, name in names.items() if key not in live}
    return Match({key: names[key] for key in live if key in names}, unused)


def _below(prefix: str, rows: Mapping[str, Any]) -> dict[str, Any]:
    return {key.removeprefix(prefix): row for key, row in rows.items() if key.startswith(prefix)}


def _of_libraries(
    view: View, names: Names, module: Any, live: Mapping[str, Any], rules: bool
) -> Match:
    """Matches the models of libraries inside `module`."""
    copies: dict[str, list[str]] = {}
    for name in live:
        copies.setdefault(_WRAPPERS.sub("", name), []).append(name)
    found: dict[str, Match] = {}
    for full, model in _libraries.outermost(module, _libraries.library_of):
        prefix = _WRAPPERS.sub("", full)
        inner = _below(prefix, copies)
        tensors = {key: live[same[0]] for key, same in inner.items()}
        # The names may have the prefix of the model inside `module`.
        choices = [names, below] if prefix and (below := _below(prefix, names)) else [names]
        try:
            results = [_libraries.converted(view, one, model, tensors, rules) for one in choices]
        except TierkeepError:
            raise
        except Exception as error:
            raise _refused(model, error) from error
        one = max((_split(result, inner) for result in results), key=lambda one: len(one.names))
        missing = inner.keys() - one.names.keys()
        report = reported(model, missing, one.unused)
        ignored = [name for key in missing - report.missing_keys for name in inner[key]]
        found[prefix] = Match(
            {name: source for key, source in one.names.items() for name in inner[key]},
            {key: one.unused[key] for key in sorted(report.unexpected_keys)},
            by_library=rules,
            optional={n: True for n in ignored if not getattr(live[n], "requires_grad", False)},
        )
    best = max(found.values(), key=lambda one: len(one.names), default=Match({}, {}))
    used = view.inputs(best.names.values())
    rivals = [
        prefix
        for prefix, one in found.items()
        if used and 2 * len(used & view.inputs(one.names.values())) >= len(used)
    ]
    if len(rivals) > 1:
        how = f"rename=lambda name: name if '/' in name else {rivals[0]!r} + name"
        raise ambiguous("the model for these weights", [one[:-1] for one in rivals], how)
    return best


def _of_adapter(
    view: View, names: Names, module: Any, live: Mapping[str, Any], config: Mapping[str, Any]
) -> Match:
    models = list(_libraries.outermost(module, _libraries.has_adapter))
    if len(models) != 1:
        what = f"the source is a PEFT adapter, and the module has {len(models)} PEFT models"
        raise MismatchError(f"{what}: load the base model, and wrap it with get_peft_model", [what])
    [(prefix, model)] = models
    try:
        loaded = _libraries.adapter(view, names, model, config)
    except TierkeepError:
        raise
    except Exception as error:
        raise _refused(model, error) from error
    rows = [(prefix + key, name) for key, name in loaded.items()]
    found = _split(dict(_wrappers.aligned(rows, live)), live)
    if found.unused:
        raise MismatchError(
            f"the model lacks tensors of the adapter: {some(list(found.unused))}. Create it with "
            "the settings in the adapter_config.json",
            [f"{key}: not in the state" for key in found.unused],
        )
    base = _libraries.base_names(model, live) - found.names.keys()
    found.optional = dict.fromkeys(base, not _libraries.is_pretrained(model))
    found.by_library = True
    return found


def _refused(model: Any, error: Exception) -> MismatchError:
    what = f"the loader of {type(model).__name__} fails on the source: {error!r}"
    return MismatchError(f"{what}. Check that the model has the source's configuration", [what])


def for_tensors(paths: Mapping[str, str], live: Collection[Keys], search: bool) -> dict[Keys, str]:
    """Matches the tensors outside of torch modules. With `search`, the source may have more or
    fewer outer levels than the state, as a file with only the `params` of a TrainState has.
    """
    found = {keys: paths[join_path(keys)] for keys in live if join_path(keys) in paths}
    if len(found) == len(live):
        return found
    theirs = _by_ending({name: path for path, name in paths.items()}, 3 if search else 0)
    ours = _by_ending({keys: join_path(keys) for keys in live}, 3 if search else 0)
    matches: dict[tuple[str, str], dict[Keys, str]] = {}
    for ending in ours.keys() & theirs.keys():
        for here, keys in ours[ending]:
            for there, name in theirs[ending]:
                # Dropping levels on both sides would match one layer with another.
                if not (here and there):
                    matches.setdefault((there, here), {})[keys] = name
    if found or ("", "") in matches or not matches:
        return matches.get(("", ""), {}) | found
    most = max(map(len, matches.values()))
    rivals = sorted(pair for pair, one in matches.items() if 2 * len(one) >= most)
    if len(rivals) > 1:
        raise ambiguous("", [there or here for there, here in rivals], "rename=...")
    return matches[rivals[0]]


def _by_ending(paths: Mapping[Any, str], depth: int) -> dict[Keys, list[tuple[str, Any]]]:
    """Indexes paths without up to `depth` outer levels. Dots and slashes are equivalent, and the
    `value` of an NNX variable is left out.
    """
    index: dict[Keys, list[tuple[str, Any]]] = {}
    for owner, path in paths.items():
        parts = tuple(re.split("[./]", re.sub("[./]value$", "", _unescaped(path))))
        for cut in range(min(depth + 1, len(parts))):
            index.setdefault(parts[cut:], []).append(("/".join(parts[:cut]), owner))
    return index
