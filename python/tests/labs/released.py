"""Runs the tests of a release, taken from git, against the build that is installed.

    python python/tests/labs/released.py COMMIT [test_FILE.py ...] [ARGUMENTS FOR PYTEST]

These are its tests of one machine and of the trainers' adapters. In that run, this file is also a
pytest plugin, which expects the tests in `DIFFERENCES` to fail.
"""

from __future__ import annotations

import os
import runpy
import shutil
import subprocess
import sys
from pathlib import Path

import attaching
import pytest
from lab_release import ROOT, extract

#: Tests of the last release that fail on purpose, by the beginning of their name. A program whose
#: result was right must keep working, so that is never a reason. Empty this at each release.
DIFFERENCES = {
    "test_finished_job_trains_again_only_with_a_higher_limit[callback": "such a stop is a pause",
    "test_finished_job_trains_again_only_with_a_higher_limit[stream": "such a stop is a pause",
    "test_files_of_a_subclass_and_parameters_of_a_loss": "a resume after a pause logs a line",
    "test_subclass_that_needs_the_trainers_files": "it gets them, instead of a warning",
    "test_stopped_loop_may_save_a_changed_state": "the estimated step causes no warning",
    "test_final_save_after_a_stop_is_reported_in_a": "the estimated step causes no warning",
    "test_mistyped_path_error_suggests_the_similar_run[ckpt/gtp": "a similar name is no mistake",
    "test_mistyped_path_error_suggests_the_similar_run[ckpts/gpt": "a similar name is no mistake",
    "test_invalid_bucket_raises[file:///tmp/run-options1-keep_last": "it applies to the bucket",
    "test_patch_that_keeps_a_method_in_an_attribute": "it calls the private _overrides.extends",
    "test_checkpoint_without_the_running_loss": "it replaces the private running_loss",
    "test_hash_of_earlier_releases_with_that_original": "it calls the private _trained._sha256",
    "test_docstring_example_resumes": "it runs the docstring, which now shows loop",
    "test_only_a_first_step_that_was_begun": "steps without a marker are no longer refused",
    "test_what_cannot_work_is_refused_before": "steps without a marker are no longer refused",
    "test_retention_matches_the_torchtitan": "its double of the manager is in no imported module",
    "test_start_in_an_outage_uploads_old_kept_steps_behind_many_that_the_bucket_has[False-too": (
        "no count drops a kept step"
    ),
}

#: These check the release's repository and test tools, and not the installed package.
OF_THE_REPOSITORY = {
    "test_docs",
    "test_fork_server",
    "test_reference",
    "test_release",
    "test_tiers",
}
#: These call or replace private code throughout.
OF_PRIVATE_CODE = {
    "test_cuda", "test_cuda_simulated", "test_fuzz_weights", "test_jax_devices", "test_job_name",
    "test_launchers", "test_restart_costs", "test_shard_sums", "test_stager",
}  # fmt: skip
#: Up to release 0.2.1, these are in the system tier only because they are slow.
OF_TRAINERS = {
    "test_accelerate", "test_deepspeed", "test_deepspeed_ranks", "test_examples", "test_lightning",
    "test_orbax", "test_torch_checkpointing",
}  # fmt: skip


def pytest_configure() -> None:
    """The release's tests take the variables of `tierkeep run` from a private module."""
    sys.modules["_tierkeep_launcher.attach"] = attaching


def pytest_itemcollected(item: pytest.Item) -> None:
    for test, reason in DIFFERENCES.items():
        if item.name.startswith(test):
            # A generated test meets its difference only with some seeds.
            item.add_marker(pytest.mark.xfail(reason=reason, strict="_random_" not in test))


def public_files(tests: Path) -> list[str]:
    tier_of_file = runpy.run_path(str(next(tests.rglob("tiers.py"))))["tier_of_file"]
    files = {file.stem: file.relative_to(tests) for file in tests.rglob("test_*.py")}
    names = {name for name, file in files.items() if tier_of_file(file) in ("default", "slow")}
    names = (names | OF_TRAINERS) - OF_THE_REPOSITORY - OF_PRIVATE_CODE
    return [str(files[name]) for name in sorted(names)]


def main(commit: str, *arguments: str) -> int:
    source = ROOT / "build" / "released"
    shutil.rmtree(source, ignore_errors=True)
    extract(commit, source)
    tests = source / "python" / "tests"
    labs = tests / "labs" if (tests / "labs").is_dir() else tests  # Older releases have no folders.
    for name in ("released.py", "lab_release.py", "attaching.py"):
        shutil.copy(Path(__file__).with_name(name), labs)
    has_files = any(word.partition("::")[0].endswith(".py") for word in arguments)
    command = [sys.executable, "-m", "pytest", "-p", "released", "-m", "not system and not long"]
    command += [*arguments, *([] if has_files else public_files(tests))]
    return subprocess.call(command, cwd=tests, env=os.environ | {"PYTHONPATH": str(labs)})


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
