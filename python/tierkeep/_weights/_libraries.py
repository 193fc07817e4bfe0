"""Runs the loading rules of transformers, diffusers, timm and PEFT on the tensors of a source.

No rule is repeated here. Each library's code runs first on tensors without values, which gives the
names and shapes for the plan. It runs on values only where it does more than rename. The live model
is not changed: its optimizer and its sharding refer to the tensors that it has now.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import importlib
import re
import sys
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from tierkeep._state import _types
from tierkeep._state.models._compat import is_version_4, renamed_by_version_4, was_loaded
from tierkeep._weights._view import View
from tierkeep.errors import MismatchError

#: Maps names inside a module to names in a `View`.
Names = dict[str, str]

#: The settings that change what an adapter computes, but not the shapes of its tensors.
_ADAPTER_SETTINGS = ("peft_type", "lora_alpha", "alpha", "alpha_pattern", "use_rslora", "scaling")


def library_of(module: Any) -> str | None:
    """The library whose loader would open this model."""
    for cls in type(module).__mro__:
        library = cls.__module__.partition(".")[0]
        if (library, cls.__name__) in (
            ("transformers", "PreTrainedModel"),
            ("diffusers", "ModelMixin"),
        ) or (library == "timm" and "pretrained_cfg" in vars(module)):
            return library
    return None


def has_adapter(module: Any) -> bool:
    """Whether this is a model of PEFT itself, and not a wrapper that forwards attributes."""
    return not {"peft_config", "_is_prompt_learning"}.isdisjoint(vars(module))


def outermost(
    module: Any, test: Callable[[Any], object], prefix: str = ""
) -> Iterator[tuple[str, Any]]:
    """The outermost parts of a module that pass `test`, with the prefixes of their names."""
    if test(module):
        yield prefix, module
        return
    for name, child in module.named_children():
        yield from outermost(child, test, f"{prefix}{name}.")


def converted(view: View, names: Names, model: Any, live: Mapping[str, Any], rules: bool) -> Names:
    """`names` as the library would load them into `model`, which has the tensors `live`. Without
    `rules`, they are taken as a `state_dict()`, perhaps of a model with another head.
    """
    library = library_of(model)
    if library == "transformers":
        return _transformers(view, names, model, live, rules)
    if not rules:
        return names
    if library == "timm":
        return _timm(view, names, model)

    def fixed(state: dict[str, Any]) -> dict[str, Any]:
        model._fix_state_dict_keys_on_load(state)  # noqa: SLF001
        return state

    return _through(view, names, fixed)


def _through(view: View, names: Names, convert: Callable[[dict[str, Any]], Any]) -> Names:
    """Applies a function from one whole `state_dict` to another."""
    metas = {key: view.meta(name) for key, name in names.items()}
    with contextlib.suppress(Exception):  # It needs values, or it raises again below.
        results = convert(dict(metas))
        origin = {id(meta): names[key] for key, meta in metas.items() if not meta._version}
        if all(id(result) in origin for result in results.values()):
            return {key: origin[id(result)] for key, result in results.items()}
    results = convert({key: view.tensor(name) for key, name in names.items()})
    return view.add(results, lambda: results, list(names.values()))


# -- transformers ----------------------------------------------------------------------------


def _transformers(
    view: View, names: Names, model: Any, live: Mapping[str, Any], rules: bool
) -> Names:
    if is_version_4():
        return renamed_by_version_4(model, names, live, rules)
    from tierkeep._weights._pieces import Tracer  # Only here: it imports torch.

    tracer = Tracer()
    core = importlib.import_module("transformers.core_model_loading")
    mapping = importlib.import_module("transformers.conversion_mapping")
    transforms = mapping.get_model_conversion_mapping(model) if rules else []
    renames = [one for one in transforms if isinstance(one, core.WeightRenaming)]
    converters = [one for one in transforms if isinstance(one, core.WeightConverter)]
    by_pattern = {pattern: one for one in converters for pattern in one.source_patterns}
    found: Names = {}
    groups: dict[str, list[tuple[str, str]]] = {}
    for key in sorted(names, key=core.dot_natural_key):
        target, pattern = core.rename_source_key(
            key, renames, converters, model.base_model_prefix, live
        )
        if target not in live and key in live:
            target, pattern = core.rename_source_key(key, [], [], model.base_model_prefix, live)
        if pattern is None or target not in live:
            found.setdefault(target, names[key])
        else:
            groups.setdefault(target, []).append((key, pattern))

    def convert(target: str, read: Callable[[str], Any], dtype: Any) -> dict[str, Any]:
        def load(name: str) -> Any:
            tensor = read(name).to(dtype)
            return tracer.follow(name, tensor) if tensor.is_meta else tensor

        converter = copy.deepcopy(by_pattern[groups[target][0][1]])
        for key, pattern in groups[target]:
            converter.add_tensor(target, key, pattern, functools.partial(load, names[key]))
        results = converter.convert(target, model=model, config=model.config)
        return {key: one[0] if isinstance(one, list) else one for key, one in results.items()}

    for target, rows in groups.items():
        inputs = [names[key] for key, _ in rows]
        # The library casts before it converts. Quantized weights stay as they are, and are refused.
        is_float = all(view.tensors[one][0] in _types.FLOATS for one in inputs)
        dtype = live[target].dtype if is_float and live[target].is_floating_point() else None
        compute = functools.partial(convert, target, view.tensor, dtype)
        try:
            with tracer:
                results = convert(target, view.meta, dtype)
        except (RuntimeError, NotImplementedError):  # It needs values.
            results = compute()
        for key, name in view.add(results, compute, inputs).items():
            found[key], view.pieces[name] = name, tracer.pieces(results[key])
    return found


# -- timm ------------------------------------------------------------------------------------


class _BuildStoppedError(Exception):
    """Carries the filter that timm was about to build a model with."""


def _timm(view: View, names: Names, model: Any) -> Names:
    # Only the function that creates an architecture knows its filter and that filter's options.
    models = sys.modules["timm.models"]
    if not models.is_model(architecture := model.pretrained_cfg.get("architecture", "")):
        return names
    create = models.model_entrypoint(architecture)
    scope, convert = vars(sys.modules[create.__module__]), None

    def stop(*_: Any, pretrained_filter_fn: Any = None, **options: Any) -> None:
        raise _BuildStoppedError(pretrained_filter_fn)

    if (build := scope.get("build_model_with_cfg")) is not None:
        scope["build_model_with_cfg"] = stop
        try:
            with sys.modules["torch"].device("meta"):
                create()
        except _BuildStoppedError as stopped:
            [convert] = stopped.args
        finally:
            scope["build_model_with_cfg"] = build
    if convert is None:
        return names
    has_one = getattr(getattr(convert, "__code__", None), "co_argcount", 2) == 1
    return _through(view, names, convert if has_one else lambda state: convert(state, model))


# -- PEFT ------------------------------------------------------------------------------------

#: The settings with which an adapter's initial values depend on the base.
_DERIVED, _PLAIN = ("init_lora_weights",), (None, True, False, "gaussian", "orthogonal")
_DERIVED_IF_SET = ("use_dora", "trainable_token_indices", "token_indices")


def adapter(view: View, names: Names, model: Any, config: Mapping[str, Any]) -> Names:
    """`names` as PEFT would load them into the active adapter of `model`."""
    active = getattr(model, "active_adapters", list(model.peft_config))
    name = (active() if callable(active) else active)[0]
    ours = model.peft_config[name]
    differ = [
        f"{key}: saved as {config[key]!r}, in the model {getattr(ours, key)!r}"
        for key in _ADAPTER_SETTINGS
        if key in config and (getattr(ours, key, config[key]) or None) != (config[key] or None)
    ]
    if differ:
        raise MismatchError(
            f"the adapter was trained with other settings ({'; '.join(differ)}). Create the model "
            "with those in its adapter_config.json",
            differ,
        )

    def loaded(state: dict[str, Any]) -> dict[str, Any]:
        results: dict[str, Any] = {}
        stand_in = object.__new__(type(model))
        vars(stand_in).update(vars(model), load_state_dict=lambda new, **_: results.update(new))
        if ours.is_prompt_learning:  # PEFT loads the prompt encoder directly.
            vars(stand_in)["prompt_encoder"] = copy.deepcopy(model.prompt_encoder)
            before = {k: t._version for k, t in stand_in.prompt_encoder.state_dict().items()}
        sys.modules["peft"].set_peft_model_state_dict(stand_in, state, name)
        if ours.is_prompt_learning:
            results = {key: tensor for key, tensor in results.items() if "." in key}
            for key, tensor in stand_in.prompt_encoder.state_dict().items():
                if tensor._version != before[key]:
                    results[f"prompt_encoder.{key}"] = tensor
        return results

    results = loaded({key: view.tensor(old) for key, old in names.items()})
    return view.add(results, lambda: results, list(names.values()))


def below_adapters(module: Any, names: Names, live: Mapping[str, Any]) -> Names:
    """More names for a source without adapters: PEFT's copies of tied weights that it fills.

    Raises:
        MismatchError: PEFT has computed an adapter from the weights that `names` would replace.
    """
    for _, model in outermost(module, has_adapter):
        for adapter, config in model.peft_config.items():
            own = [name for name in names if "modules_to_save" not in name]
            if not own or any(f".{adapter}." in f"{name}." for name in own):
                continue
            derived = [name for name in _DERIVED if getattr(config, name, None) not in _PLAIN]
            derived += [name for name in _DERIVED_IF_SET if getattr(config, name, None)]
            if derived:
                what = f"with {derived[0]}, PEFT computes the adapter from the base weights"
                raise MismatchError(
                    f"{what}, so init_from cannot replace them. Load the base with from_pretrained "
                    "before get_peft_model, and leave out init_from",
                    [what],
                )
    filled = {id(live[key]): name for key, name in names.items() if key in live}
    copies = (key for key in live if "modules_to_save" in key and key not in names)
    originals = {key: re.sub(r"modules_to_save\.[^.]+", "original_module", key) for key in copies}
    return {
        key: filled[id(live[at])] for key, at in originals.items() if id(live.get(at)) in filled
    }


def base_names(model: Any, live: Mapping[str, Any]) -> set[str]:
    """The frozen tensors of a PEFT model that belong to none of its adapters."""
    of_adapter = re.compile(rf"\.({'|'.join(map(re.escape, model.peft_config))})(\.|$)")
    return {
        name
        for name, tensor in live.items()
        if not of_adapter.search(name) and not getattr(tensor, "requires_grad", False)
    }


def is_pretrained(module: Any) -> bool:
    """Whether transformers' `from_pretrained` has loaded the models inside `module`."""
    models = [model for _, model in outermost(module, library_of)]
    return bool(models) and all(map(was_loaded, models))
