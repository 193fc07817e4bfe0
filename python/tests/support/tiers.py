"""A pytest plugin for the three tiers of tests: `--tier default|system|long`.

A test is in the tier of its file, unless it is marked `system` or `long`. Files without a test of
the chosen tier are not imported. What is named on the command line runs whatever its tier.
"""

from __future__ import annotations

from pathlib import Path

import pytest

#: Seconds that one test may take, with its fixtures. The limits are for tests that hang.
TIME_LIMITS = {"default": 240, "system": 600, "long": 3600}

#: These need root, or a program or server that the default tier does not install.
SYSTEM_FILES = {
    "test_amazon", "test_chart", "test_chart_node", "test_chart_pods", "test_chart_upgrade",
    "test_lab", "test_node", "test_node_removal", "test_node_notices", "test_object", "test_page",
    "test_page_states", "test_panels", "test_kube",
    "test_shared_folder", "test_slurm", "test_tenants", "test_job_agents", "test_setups",
    "test_network_folders", "test_folder_nodes", "test_failed_disk",
}  # fmt: skip
#: These run jobs under other trainers, whose imports alone take most of the time.
SYSTEM_FILES |= {
    "test_accelerate", "test_deepspeed", "test_deepspeed_ranks", "test_examples", "test_lightning",
    "test_lightning_best", "test_lightning_stop", "test_orbax", "test_torch_checkpointing",
}  # fmt: skip
SYSTEM_FILES |= {"test_comparison", "test_lightning_changes"}
SYSTEM_FILES |= {"test_deepspeed_hosted"}
LONG_FILES = {"test_folder_trainers", "test_gameday", "test_kube_faults", "test_lab_upgrade"}
LONG_FILES |= {"test_requeues"}
LONG_FILES |= {"test_export_sentences"}
#: These need the environments of `make test-tools`.
LONG_FILES |= {"test_attach_tools", "test_ray"}
#: CI runs this one on the oldest libraries only.
LONG_FILES |= {"test_killed_adapters"}


def tier_of_file(path: Path) -> str:
    if path.stem in LONG_FILES:
        return "long"
    return "system" if path.stem in SYSTEM_FILES else "default"


def _tier_of_test(item: pytest.Item) -> str:
    marked = (tier for tier in ("long", "system") if item.get_closest_marker(tier))
    return next(marked, tier_of_file(item.path))


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--tier", choices=TIME_LIMITS, default="default", help="which tier of tests to run"
    )


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """pytest does not ask this for a file that is named on the command line."""
    tier = config.getoption("tier")
    if not collection_path.match("test_*.py") or tier_of_file(collection_path) == tier:
        return None
    return None if f"pytest.mark.{tier}" in collection_path.read_text() else True


def pytest_collection_modifyitems(
    session: pytest.Session, config: pytest.Config, items: list[pytest.Item]
) -> None:
    chosen, others = [], []
    for item in items:
        tier = _tier_of_test(item)
        # `make test-hosts` runs without pytest-timeout.
        if getattr(config.option, "timeout", 0) is None:
            item.add_marker(pytest.mark.timeout(TIME_LIMITS[tier]))  # A test's own mark is first.
        runs = tier == config.getoption("tier") or session.isinitpath(item.path)
        (chosen if runs else others).append(item)
    config.hook.pytest_deselected(items=others)
    items[:] = chosen
