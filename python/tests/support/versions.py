"""Skips tests of features that an older release of a library does not have."""

from __future__ import annotations

from importlib.metadata import version

import pytest

from tierkeep._base.settings._versions import release


def has(package: str, since: str) -> bool:
    return release(version(package)) >= release(since)


def needs(package: str, since: str, feature: str) -> pytest.MarkDecorator:
    reason = f"{package} {version(package)} lacks {feature}"
    return pytest.mark.skipif(not has(package, since), reason=reason)
