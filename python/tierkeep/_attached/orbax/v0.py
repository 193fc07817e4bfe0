"""`orbax.checkpoint.CheckpointManager`."""

from __future__ import annotations

import copy
import functools
import json
import operator
import sys
from collections.abc import Callable
from typing import Any

import orbax.checkpoint as ocp

from tierkeep._attached.orbax import manager as common
from tierkeep._attached.orbax.items import PUBLIC, Files, Item, Step, Tree, Wanted, public_name
from tierkeep._attached.orbax.manager import Manager
from tierkeep._attached.orbax.trees import Target
from tierkeep.errors import InvalidError
from tierkeep.orbax import Save, _compat

Native = Callable[[], Any]

#: The name of the item of a manager that has only one.
_DEFAULT = "default"
_JSON_FILE = "metadata"
_TREES = (
    ocp.args.StandardSave,
    ocp.args.PyTreeSave,
    ocp.args.ArraySave,
    ocp.args.JaxRandomKeySave,
    ocp.args.NumpyRandomKeySave,
)


def construct(original: Callable[..., None], theirs: Any, *args: Any, **kwargs: Any) -> None:
    """In place of the manager's constructor."""
    _patch()
    common.construct(theirs, lambda: original(theirs, *args, **kwargs), lambda: theirs)


@functools.cache
def _patch() -> None:
    cls = ocp.CheckpointManager
    common.wrap(cls, "all_steps", _all_steps)
    common.wrap(cls, "latest_step", _latest_step)
    common.wrap(cls, "directory", common.directory)
    common.wrap(cls, "metadata", _metadata)
    common.wrap(cls, "item_metadata", _item_metadata)
    common.wrap(cls, "metrics", _metrics)
    common.wrap(cls, "restore", _restore)
    common.wrap(cls, "save", _save)
    common.wrap(cls, "delete", _delete)
    common.wrap(cls, "should_save", common.should_save)
    common.wrap(cls, "close", common.close)


def _all_steps(manager: Manager, theirs: Any, native: Native) -> Any:
    steps = list(filter(manager.is_visible, native()))
    added = manager.added()
    return steps if added is None else [*steps, added.number]


def _latest_step(manager: Manager, theirs: Any, native: Native) -> Any:
    shown = manager.shown()
    return native() if shown is None else shown.number


def _delete(manager: Manager, theirs: Any, native: Native, step: int) -> None:
    if not manager.delete(step):
        native()


def _metadata(manager: Manager, theirs: Any, native: Native, step: int | None) -> Any:
    added = manager.added()
    if added is None or added.number != step:
        return native()
    return ocp.metadata.StepMetadata(
        item_metadata=_item_metadata(manager, theirs, native, step),
        metrics=added.arguments["metrics"] or {},
        custom_metadata=added.arguments["custom_metadata"] or {},
    )


def _metrics(manager: Manager, theirs: Any, native: Native, step: int) -> Any:
    added = manager.added()
    return native() if added is None or added.number != step else added.arguments["metrics"]


def _item_metadata(manager: Manager, theirs: Any, native: Native, step: int) -> Any:
    added = manager.added()
    if added is None or added.number != step:
        return native()
    build = _compat.tree_metadata
    trees = added.metadata()
    return _joined({k: build(v) if isinstance(v, dict | list) else v for k, v in trees.items()})


def _joined(values: dict[str, Any]) -> Any:
    return values[_DEFAULT] if values.keys() == {_DEFAULT} else ocp.args.Composite(**values)


def _by_name(theirs: Any, args: Any, items: Any, extra: Any, *, saves: bool) -> dict[str, Any]:
    """The `CheckpointArgs` of each item. `items` and `extra` are the older form of `args`."""
    if isinstance(args, ocp.args.Composite):
        return dict(args.items())
    if args is not None:
        return {_DEFAULT: args}
    if items is None and extra is None:
        return {}
    if _compat.has_one_unnamed_item(theirs):
        items = {_DEFAULT: items}
        extra = {_DEFAULT: extra}
    items = items or {}
    extra = extra or {}
    named = {}
    for name in {**items, **extra}:
        save, restore = _compat.args_classes(theirs, name)
        named[name] = (save if saves else restore)(items.get(name), **(extra.get(name) or {}))
    return named


def name_of(cls: type) -> str:
    """What a step records for an item that arguments of this class have saved."""
    return public_name(f"{cls.__module__}:{cls.__qualname__}")


def _save_class(step: Step, name: str) -> Any:
    """The class of the arguments that have saved an item. The script has imported it."""
    module, _, qualified = step.handlers[name].partition(":")
    cls = operator.attrgetter(qualified)(ocp.args if module == PUBLIC else sys.modules[module])
    if not issubclass(cls, ocp.args.CheckpointArgs):
        raise InvalidError(f"step {step.number} names {qualified}, which cannot save {name!r}")
    return cls


# -- saving ----------------------------------------------------------------------------------


def _save(
    manager: Manager,
    theirs: Any,
    native: Native,
    step: int,
    items: Any,
    save_kwargs: Any,
    metrics: Any,
    force: bool | None,
    args: Any,
    custom_metadata: Any,
) -> Any:
    def describe() -> dict[str, Item]:
        named = _by_name(theirs, args, items, save_kwargs, saves=True)
        return {name: _item(theirs, name, one) for name, one in named.items()}

    arguments = {"metrics": metrics, "custom_metadata": custom_metadata}
    return bool(manager.save(int(step), describe, arguments, native, is_forced=bool(force)))


def _item(theirs: Any, name: str, args: Any) -> Item:
    kind = name_of(type(args))
    if isinstance(args, Save):
        raise common.UsesAdapterError
    if type(args) in _TREES:
        return Tree(args.item, kind)
    if type(args) is ocp.args.JsonSave:  # Its handler would wait for the native save's folder.
        return Files(lambda folder: (folder / _JSON_FILE).write_text(json.dumps(args.item)), kind)

    def write(folder: Any) -> None:
        # A handler may keep state from a native save until that is finalized.
        handler = copy.copy(_compat.handler_of(theirs, name, args))
        if isinstance(handler, ocp.AsyncCheckpointHandler):
            theirs.wait_until_finished()
        handler.save(folder, args=args)
        if ocp.multihost.process_index() == 0:
            handler.finalize(folder)

    return common.files_item(name, list(getattr(args, "__dict__", {}).values()), write, kind)


# -- loading ---------------------------------------------------------------------------------


def _restore(
    manager: Manager,
    theirs: Any,
    native: Native,
    step: int | None,
    items: Any,
    restore_kwargs: Any,
    directory: Any,
    args: Any,
) -> Any:
    if directory is not None and str(directory) != str(theirs.directory):
        return native()
    number = None if step is None else int(step)
    ours = manager.find(number)
    if ours is None:
        return manager.load_native(number, native)
    named = _by_name(theirs, args, items, restore_kwargs, saves=False)
    if any(map(_has_transforms, named.values())):
        if ours.number not in manager.native_steps():
            raise InvalidError(
                f"step {ours.number} comes from tierkeep, which cannot apply Orbax's transforms: "
                f"leave them out, or restore one of Orbax's own steps {manager.native_steps()}"
            )
        return manager.load_native(number, native)

    def save_natively(restored: dict[str, Any]) -> None:
        saves = {name: _save_class(ours, name)(value) for name, value in restored.items()}
        theirs.save(ours.number, args=_joined(saves), force=True, **ours.arguments)

    wanted = {name: _wanted(theirs, ours, name, named.get(name)) for name in named or ours.handlers}
    restored = manager.load(ours, wanted, save_natively)
    for name, value in restored.items():
        if ours.handlers[name] == name_of(ocp.args.NumpyRandomKeySave) and isinstance(value, list):
            restored[name] = tuple(value)
    return _joined(restored)


def _has_transforms(args: Any) -> bool:
    return bool(getattr(args, "transforms", None) or getattr(args, "legacy_transform_fn", None))


def _wanted(theirs: Any, step: Step, name: str, args: Any) -> Wanted:
    if step.is_tree(name):
        tree = getattr(args, "item", None)
        # An empty `transforms` is the older form of `partial_restore`.
        is_partial = (
            getattr(args, "partial_restore", False) or getattr(args, "transforms", None) == {}
        )
        return Target(tree, getattr(args, "restore_args", tree), is_partial)
    if step.handlers[name] == name_of(ocp.args.JsonSave):
        return lambda folder: json.loads((folder / _JSON_FILE).read_text())
    if args is None:
        handler = ocp.args.get_registered_handler_cls(_save_class(step, name))
        args = ocp.args.get_registered_args_cls(handler)[1]()
    return functools.partial(_compat.handler_of(theirs, name, args).restore, args=args)
