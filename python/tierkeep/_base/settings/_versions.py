"""Which releases of other libraries are supported. The file `_compat.py` of each framework's folder
has the differences between its releases, and names all its private members that tierkeep uses.

Only adapters check versions, so a `Checkpointer` works beside any release.
"""

from __future__ import annotations

import contextlib
import importlib
import inspect
import logging
import re
import sys
from collections.abc import Iterator
from typing import Any

from tierkeep.errors import InvalidError

logger = logging.getLogger("tierkeep")

#: The oldest supported release of each package. `make test-oldest` runs on these.
OLDEST = {
    "torch": "2.6",
    "numpy": "1.26",
    "transformers": "4.57",
    "accelerate": "1.10",
    "peft": "0.17",
    "lightning": "2.5",
    "pytorch-lightning": "2.5",
    "deepspeed": "0.17.2",
    "jax": "0.6",
    "flax": "0.11",
    "orbax-checkpoint": "0.11.14",
}

_MODULES = {
    "megatron-core": "megatron.core",
    "pytorch-lightning": "pytorch_lightning",
    "orbax-checkpoint": "orbax.checkpoint",
}

_ADVICE = "upgrade tierkeep, or install a release that docs/reference/support.md lists"


class TooOldError(InvalidError, ImportError):
    """A script that can do without an adapter catches `ImportError`."""


class MovedError(InvalidError, ImportError):
    """A library lacks a module or a class that its adapter imports."""


def release(version: str) -> tuple[int, ...]:
    """The numbers that a version begins with. NVIDIA's torch `2.6.0a0+df5bbc0` counts as 2.6.0."""
    numbers = re.match(r"\d+(\.\d+)*", version)
    return tuple(map(int, numbers[0].split("."))) if numbers else ()


def module_if_has(name: str, *attributes: str) -> Any:
    """The module `name`, if the script has imported it and it has these attributes; else None.

    An entry of `sys.modules` may be None, an old release, or half imported by another thread.
    """
    module = sys.modules.get(name)
    for attribute in attributes:
        if not hasattr(module, attribute):
            return None
    return module


def _installed(package: str) -> str:
    module = importlib.import_module(_MODULES.get(package, package))
    return str(getattr(module, "__version__", ""))


def is_before(package: str, version: str) -> bool:
    """Whether `package` is older than `version`. A build without a version, or 0.0.0, is not."""
    found = release(_installed(package))
    return any(found) and found < release(version)


def require(package: str, version: str, feature: str) -> None:
    """Raises if `package` is older than `version`, without which `feature` cannot work."""
    if is_before(package, version):
        raise TooOldError(
            f"{package} {_installed(package)} is too old for {feature}: upgrade it with "
            f'pip install "{package}>={version}"'
        )


def check(adapter: str, *packages: str) -> None:
    """Called by an adapter before it imports anything from `packages`."""
    for package in packages:
        require(package, OLDEST[package], adapter)


@contextlib.contextmanager
def importing(adapter: str, *packages: str) -> Iterator[None]:
    """Checks the releases of `packages`, and explains an import from them that fails."""
    check(adapter, *packages)
    try:
        yield
    except (ImportError, AttributeError) as error:
        package = _package_of(error, packages)
        if package is None or isinstance(error, InvalidError):
            raise
        raise MovedError(
            f"{adapter} does not work with {package} {_installed(package)} ({error}): {_ADVICE}"
        ) from error


def _package_of(error: ImportError | AttributeError, packages: tuple[str, ...]) -> str | None:
    """The package that lacks a module, or one of whose modules lacks a name."""
    module = error.name if isinstance(error, ImportError) else getattr(error.obj, "__name__", None)
    for package in packages:
        if f"{module}.".startswith(f"{_MODULES.get(package, package)}."):
            return package
    return None


def require_names(library: str, owner: object, *names: str) -> None:
    """Raises if `owner`, a module, class or object of the package `library`, lacks one of `names`.

    An adapter calls it at its start with the private names that it uses. Otherwise a read would
    fail hours later, and a write would create an attribute that the library never reads.
    """
    if problem := _missing_names(library, owner, names):
        raise InvalidError(f"{problem}, without which tierkeep cannot resume exactly: {_ADVICE}")


def expect_names(library: str, owner: object, *names: str, effect: str) -> None:
    """As `require_names`, but warns of the `effect`, which cannot be wrong weights."""
    if problem := _missing_names(library, owner, names):
        logger.warning("%s, so %s: %s", problem, effect, _ADVICE)


def _missing_names(library: str, owner: object, names: tuple[str, ...]) -> str | None:
    missing = [name for name in names if not _has(owner, name)]
    if not missing:
        return None
    named = owner if inspect.ismodule(owner) or inspect.isclass(owner) else type(owner)
    prefix = "" if owner is None else f"{named.__name__}."
    listed = ", ".join(prefix + name for name in missing)
    return f"{library} {_installed(library)} has no {listed}"


def _has(owner: object, name: str) -> bool:
    """Does not run a property, which may fail before the training has begun."""
    return hasattr(type(owner), name) or hasattr(owner, name)
