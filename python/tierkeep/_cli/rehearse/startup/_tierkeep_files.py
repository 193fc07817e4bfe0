"""Redirects changes of existing files to copies. Also runs in environments without tierkeep.

The originals are never written, so neither SIGKILL nor a live job beside the rehearsal loses data.
All processes share one folder. In it, `KEY/NAME` is the copy of a path, `KEY.deleted` exists if
the script has deleted that path, and the link `KEY.new` points to a path that it has created.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import hashlib
import os
import re
import sys
from collections.abc import Callable
from importlib import import_module
from typing import Any

#: The environment variable that names the folder.
COPIES = "_TIERKEEP_REHEARSAL_COPIES"
_FOLDER = os.environ.get(COPIES, "")
_HAS_DELETED, _SCANDIR = os.path.join(_FOLDER, "has-deleted"), os.scandir
#: NumPy maps a dataset with "r+" by default.
_UPDATED_BYTES_MAX = 1 << 30
#: Native code and other jobs use these too: locks, and the caches of downloads and compilers.
_SHARED = re.compile(
    r"^/(proc|sys)/|/tierkeep-rehearsal-|\.(lock|incomplete)$"
    r"|/(models--|datasets--|torch_extensions/|torchinductor_|\.triton/)"
)

#: By module and function: the position, the name and the use of each argument that is a path.
_FUNCTIONS: dict[str, dict[str, list[tuple[int, str, str]]]] = {
    "builtins": {"open": [(0, "file", "open")]},
    "io": {"open": [(0, "file", "open")]},
    "os": {
        "open": [(0, "path", "open")],
        "listdir": [],
        "scandir": [],
        "mkdir": [(0, "path", "create")],
        "symlink": [(1, "dst", "create")],
        "link": [(0, "src", "edit"), (1, "dst", "create")],
        **{name: [(0, "src", "move"), (1, "dst", "replace")] for name in ("rename", "replace")},
        **{name: [(0, "path", "delete")] for name in ("remove", "unlink", "rmdir")},
        **{name: [(0, "path", "edit")] for name in ("truncate", "chmod", "utime")},
    },
    "torch": {
        "save": [(1, "f", "write")],
        "load": [(0, "f", "read")],
        "from_file": [(0, "filename", "map")],
        "UntypedStorage.from_file": [(0, "filename", "map")],
        "PyTorchFileWriter.__init__": [(1, "file_name", "write")],
        "ScriptModule.save": [(1, "filename", "write")],
        "ScriptModule._save_for_mobile": [(1, "filename", "write")],
        "ScriptFunction.save": [(1, "filename", "write")],
    },
    "torch.serialization": {"save": [(1, "f", "write")], "load": [(0, "f", "read")]},
    "torch.autograd.profiler": {"profile.export_chrome_trace": [(1, "path", "write")]},
    "torch.export": {"save": [(1, "f", "write")]},
    **{
        name: {"serialize_file": [(1, "filename", "write")], "safe_open": [(0, "filename", "read")]}
        for name in ("safetensors.torch", "safetensors.numpy")
    },
}


def _slot(path: str) -> str:
    return os.path.join(_FOLDER, hashlib.sha256(os.fsencode(path)).hexdigest()[:24])


def _is_new(path: str) -> bool:
    return path != "/" and (os.path.islink(f"{_slot(path)}.new") or _is_new(os.path.dirname(path)))


def _copy(source: str, target: str) -> None:
    """Other ranks see all of the copy or nothing."""
    shutil, staged = import_module("shutil"), f"{target}.{os.urandom(4).hex()}"
    if os.path.isdir(source) and not os.path.islink(source):
        shutil.copytree(source, staged, symlinks=True)
    else:
        shutil.copy2(source, staged, follow_symlinks=False)
    os.replace(staged, target)


def _redirected(path: str, use: str) -> str | None:
    """The path to use in place of `path`, if any."""
    is_entry = use in ("create", "move", "replace", "delete")  # These do not follow a link.
    parent, name = os.path.split(path.rstrip("/")) if is_entry else (path, "")
    path = os.path.normpath(os.path.join(os.path.realpath(parent), name))
    slot = _slot(path)
    copy = os.path.join(slot, os.path.basename(path))
    if use == "read":
        return copy if os.path.isfile(copy) else None
    if _SHARED.search(path) or _is_new(path):
        return None
    if not os.path.lexists(path):
        if use not in ("move", "delete"):
            with contextlib.suppress(FileExistsError):
                os.symlink(path, f"{slot}.new")
        return None
    if not (os.path.isfile(path) or (is_entry and (os.path.isdir(path) or os.path.islink(path)))):
        return None
    was_deleted = os.path.isdir(f"{slot}.deleted")
    is_large = use == "update" and os.path.getsize(path) > _UPDATED_BYTES_MAX
    if (use == "create" and not was_deleted) or (is_large and not os.path.isdir(slot)):
        return None
    os.makedirs(slot, exist_ok=True)
    needs_content = use in ("update", "move") or (use == "edit" and not was_deleted)
    if needs_content and not os.path.lexists(copy):
        _copy(path, copy)
    if use in ("delete", "move"):
        os.makedirs(f"{slot}.deleted", exist_ok=True)
        os.makedirs(_HAS_DELETED, exist_ok=True)
    if use in ("delete", "replace") and os.path.isdir(copy):
        import_module("shutil").rmtree(copy, ignore_errors=True)
    return copy


def _use_of(mode: str | int) -> str:
    """What `open` does with this mode, or `os.open` with these flags."""
    uses = {
        "create": ("x", os.O_EXCL),
        "write": ("w", 0),
        "edit": ("a", os.O_WRONLY | os.O_TRUNC | os.O_CREAT),
        "update": ("+", os.O_RDWR),
    }
    for use, (letter, flags) in uses.items():
        if letter in mode if isinstance(mode, str) else flags & mode:
            return use
    return "read"


class _Protected:
    """A function with redirected paths. Like the original, it may or may not bind as a method."""

    def __init__(self, function: Any, name: str, paths: list[tuple[int, str, str]]) -> None:
        functools.update_wrapper(self, function, updated=())
        self._function, self._paths = function, paths
        self.__module__, _, self._name = name.partition(":")

    def __reduce__(self) -> str:
        return self._name

    def __get__(self, owner: Any, _: Any = None) -> Any:
        binds = owner is not None and hasattr(self._function, "__get__")
        return functools.partial(self, owner) if binds else self

    def __call__(self, *given: Any, **kwargs: Any) -> Any:
        args, paths, has_copy = list(given), [], False
        for index, name, use in self._paths:
            where: Any = (args, index) if index < len(args) else (kwargs, name)
            path = args[index] if index < len(args) else kwargs.get(name)
            if not isinstance(path, (str, bytes, os.PathLike)):
                continue
            if use == "open":
                use = _use_of(args[1] if args[1:] else kwargs.get("flags", kwargs.get("mode", "r")))
            elif use == "map":
                use = "update" if (args[1] if args[1:] else kwargs.get("shared")) else "read"
            fd = kwargs.get("dir_fd", kwargs.get(f"{name}_dir_fd"))
            path = os.path.join("" if fd is None else f"/proc/self/fd/{fd}", os.fsdecode(path))
            if copy := _redirected(path, use):
                if use == "delete" and not os.path.lexists(copy):
                    return None
                where[0][where[1]], has_copy = copy, True
            paths.append(copy or path)
        try:
            return self._function(*args, **kwargs)
        except OSError as error:
            if error.errno != errno.EXDEV or not has_copy:
                raise
        _copy(*paths)  # The copies are on another file system.
        if self._name != "link":
            is_tree = os.path.isdir(paths[0]) and not os.path.islink(paths[0])
            (import_module("shutil").rmtree if is_tree else os.remove)(paths[0])
        return None


def _is_listed(folder: Any, name: Any) -> bool:
    """A script may delete old files until a listing is short enough."""
    folder = f"/proc/self/fd/{folder}" if isinstance(folder, int) else os.fsdecode(folder or ".")
    slot = _slot(os.path.join(os.path.realpath(folder), name := os.fsdecode(name)))
    return not os.path.isdir(f"{slot}.deleted") or os.path.lexists(os.path.join(slot, name))


class _Entries(contextlib.ExitStack):
    """`os.scandir` without the entries that the script has deleted."""

    def __init__(self, path: Any) -> None:
        super().__init__()
        self._entries = (
            it for it in self.enter_context(_SCANDIR(path)) if _is_listed(path, it.name)
        )

    def __iter__(self) -> _Entries:
        return self

    def __next__(self) -> Any:
        return next(self._entries)


class _Listing(_Protected):
    def __call__(self, path: Any = None) -> Any:
        if not os.path.isdir(_HAS_DELETED):
            return self._function(path)
        entries = _Entries(path)
        return entries if self._name == "scandir" else [it.name for it in entries]


class AfterImport:
    """Calls `hook` as soon as the module `name` has been imported."""

    def __init__(self, name: str, hook: Callable[[], None]) -> None:
        self._name, self._hook = name, hook
        if name in sys.modules:
            hook()
        else:
            sys.meta_path.insert(0, self)

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> Any:
        if name != self._name:
            return None
        for finder in sys.meta_path[sys.meta_path.index(self) + 1 :]:
            spec: Any = hasattr(finder, "find_spec") and finder.find_spec(name, path, target)
            if spec and spec.loader:
                spec.loader.exec_module = functools.partial(self._run, spec.loader.exec_module)
                return spec
        return None

    def _run(self, execute: Callable[[Any], None], module: Any) -> None:
        execute(module)
        if module.__name__ == self._name:
            self._hook()


def _protect_module(module: str) -> None:
    # The pathlib of Python 3.10 keeps the functions that it has found at its import.
    accessor = getattr(sys.modules.get("pathlib"), "_NormalAccessor", None)
    for dotted, paths in _FUNCTIONS[module].items():
        cls, _, name = dotted.rpartition(".")
        owner = getattr(sys.modules[module], cls, None) if cls else sys.modules[module]
        if function := getattr(owner, name, None):
            for one in (owner, accessor):
                if getattr(one, name, None) is function:
                    kind = _Protected if paths else _Listing
                    setattr(one, name, kind(function, f"{module}:{dotted}", paths))


def protect() -> None:
    """Lasts for the rest of this process. A second call does nothing."""
    if _FOLDER and type(os.rmdir).__name__ != _Protected.__name__:
        for module in _FUNCTIONS:
            AfterImport(module, functools.partial(_protect_module, module))
