"""Runs the tests of a release, taken from git, against the build that is installed.

    python python/tests/labs/released.py COMMIT [test_FILE.py ...] [ARGUMENTS FOR PYTEST]

These are its tests of one machine and of the trainers' adapters. In that run, this file is also a
pytest plugin, which expects the tests in `DIFFERENCES` to fail.
"""

from __future__ import annotations

import importlib
import os
import runpy
import shutil
import subprocess
import sys
from pathlib import Path
from types import ModuleType

import pytest
from lab_release import ROOT, extract

_SCHEDULE = "Orbax's handler follows an explicit `disk_every` or `object_every`, as in 0.2.1"
_UMASK = "steps follow the umask and not the file's own mode, so that a team can share a run"
_AFTER_STOP = "a save after a stop is stored, but the job resumes from the stop's step"
_UNSEEN = "without an optimizer, nothing shows that a step was trained before the check for a stop"
_ADVICE = "it expects the old words of a remedy, which itself still works"
_STATUS = "a job reports on standard error that it resumes or stops"
_ANY_ORDER = "test_stopped_loop_saves_its_real_step_in_any_order_of_calls"
_FINAL_SAVE = "test_final_save_after_a_stop_does_not_skip_the_remaining_steps"

#: Tests of the last release that fail on purpose, by the beginning of their name. A program whose
#: result was right must keep working, so that is never a reason. Empty this at each release.
DIFFERENCES: dict[str, str] = {
    "test_committed_step_is_durable_whatever_the_schedule[disk_every]": _SCHEDULE,
    "test_committed_step_is_durable_whatever_the_schedule[object_every]": _SCHEDULE,
    "test_each_copy_has_the_readers_of_its_file[False-493]": _UMASK,
    "test_each_copy_has_the_readers_of_its_file[True-493]": _UMASK,
    "test_each_copy_has_the_readers_of_its_file[False-488]": _UMASK,
    f"{_ANY_ORDER}[step-check-": _UNSEEN,
    f"{_ANY_ORDER}[step-rare_check-5]": _UNSEEN,
    f"{_FINAL_SAVE}[train step check-1-5]": _AFTER_STOP,
    f"{_FINAL_SAVE}[train step check-2-": _AFTER_STOP,
    f"{_FINAL_SAVE}[check train step-2-": _AFTER_STOP,
    f"{_FINAL_SAVE}[train step rare_check-2-": _AFTER_STOP,
    "test_stopped_loop_may_save_the_same_state_as_the_next_step": _AFTER_STOP,
    "test_save_after_a_stop_is_stored_if_a_tensor_has_changed": _AFTER_STOP,
    "test_ranks_agree_on_a_save_after_a_stop": _AFTER_STOP,
    "test_ranks_of_a_process_group_agree_on_a_save_after_a_stop": _AFTER_STOP,
    "test_random_operation_sequences_match_the_reference_model": (
        "a start without `keep_every` keeps the steps that this setting has kept"
    ),
    "test_leader_refuses_a_folder_that_its_rank_took_for_its_own": (
        "it replaces a private function, which now returns one more value"
    ),
    "test_the_callback_takes_the_remedies_that_messages_name": _ADVICE,
    "test_excluded_paths_of_the_warning_keep_the_new_rate": _ADVICE,
    "test_newest_takes_the_arguments_that_errors_name": _ADVICE,
    "test_saving_the_same_step_twice_keeps_the_first_checkpoint": _ADVICE,
    "test_saving_without_a_restore_is_refused_if_the_run_already_has_checkpoints": _ADVICE,
    "test_rollback_persists_across_restarts": _ADVICE,
    "test_edit_is_named_and_fails_a_finished_job[transformers]": _ADVICE,
    "test_a_run_in_a_bucket_starts_over_although_a_node_has_its_steps[False]": _ADVICE,
    "test_mismatched_initial_weights_raise_and_change_nothing": _ADVICE,
    "test_run_with_a_removed_directory_logs_where_it_resumes_from": _ADVICE,
    "test_nan_weights_give_one_warning_whose_rollback_advice_works": _ADVICE,
    "test_resume_from_nan_weights_explains_how_to_roll_back": _ADVICE,
    "test_checkpoints_abandoned_by_a_fresh_start_can_be_recovered": _ADVICE,
    "test_library_that_is_blocked_or_half_imported_harms_nothing": _STATUS,
    "test_guide_opens_with_a_command_and_its_output[preemption]": _STATUS,
    "test_optimizer_saved_in_another_format_is_named_in_the_error[itself]": (
        "it expects a refusal, and that optimizer is now restored"
    ),
    "test_newer_of_trainer_and_tierkeep_checkpoints_is_used_if_complete": (
        "it reads a private field, which is lower because the Trainer's step is now saved too"
    ),
    "test_broadcast_ignores_what_killed_ranks": "it calls a private module that `Group` replaces",
}

#: These check the release's repository and test tools, and not the installed package.
OF_THE_REPOSITORY = {
    "test_docs",
    "test_first_commands",
    "test_fork_server",
    "test_reference",
    "test_release",
    "test_tiers",
}
#: These call or replace private code throughout.
OF_PRIVATE_CODE = {
    "test_attach_edits", "test_cuda", "test_cuda_simulated", "test_fuzz_weights",
    "test_jax_devices", "test_job_name", "test_launchers", "test_restart_costs", "test_shard_sums",
    "test_stager",
}  # fmt: skip
#: Private modules that the release's tests import, and their current names.
MOVED = {
    "_attach.inputs": "_job.inputs",
    "_attach.results": "_job.results",
    "_hosts._accelerate_common": "accelerate._common",
    "_hosts._accelerate_hooks": "accelerate._hooks",
    "_hosts._best_model": "_job.best_model",
    "_hosts._overrides": "transformers._overrides",
    "_hosts._stop_rules": "_job.stop_rules",
    "_hosts._trainer_files": "transformers._files",
    "_hosts._trainer_log": "_state._trainer_log",
    "_hosts._unfinished": "_job.unfinished",
    "_managers.orbax": "orbax._attach",
    "_managers.plan": "_job.managers.plan",
    "_managers.rollback": "_job.managers.rollback",
    "_managers.run": "_job.managers.run",
    "_nodes.group": "_ranks.group",
    "_cuda": "_device._cuda",
    "_versions": "_settings._versions",
    "_versions.accelerate": "accelerate._compat",
    "_versions.transformers": "transformers._compat",
}


def pytest_configure() -> None:
    for old, new in MOVED.items():
        _add_module(f"tierkeep.{old}", importlib.import_module(f"tierkeep.{new}"))
    keeper = importlib.import_module("tierkeep.accelerate._keeper")
    sys.modules["tierkeep.accelerate"]._Count = keeper._Count


def _add_module(name: str, module: ModuleType) -> None:
    package, _, member = name.rpartition(".")
    try:
        importlib.import_module(package)
    except ModuleNotFoundError:
        _add_module(package, ModuleType(package))
    sys.modules[name] = module
    setattr(sys.modules[package], member, module)


def pytest_itemcollected(item: pytest.Item) -> None:
    for test, reason in DIFFERENCES.items():
        if item.name.startswith(test):
            # A generated test meets its difference only with some seeds.
            item.add_marker(pytest.mark.xfail(reason=reason, strict="_random_" not in test))


def public_files(tests: Path) -> list[str]:
    tier_of_file = runpy.run_path(str(next(tests.rglob("tiers.py"))))["tier_of_file"]
    files = {file.stem: file.relative_to(tests) for file in tests.rglob("test_*.py")}
    names = {
        name for name, file in files.items() if tier_of_file(tests / file) in ("default", "slow")
    }
    names = names - OF_THE_REPOSITORY - OF_PRIVATE_CODE
    return [str(files[name]) for name in sorted(names)]


def follow_moves(tests: Path) -> None:
    """Rewrites the imports for child processes, which do not load this plugin."""
    for file in tests.rglob("*.py"):
        text = file.read_text()
        for old, new in MOVED.items():
            text = text.replace(f"from tierkeep.{old} import", f"from tierkeep.{new} import")
            package, _, member = old.rpartition(".")
            line = f"from tierkeep.{package} import {member}\n"
            text = text.replace(line, f"import tierkeep.{new} as {member}\n")
        file.write_text(text)


def main(commit: str, *arguments: str) -> int:
    source = ROOT / "build" / "released"
    shutil.rmtree(source, ignore_errors=True)
    extract(commit, source)
    tests = source / "python" / "tests"
    follow_moves(tests)
    labs = tests / "labs"
    for name in ("released.py", "lab_release.py"):
        shutil.copy(Path(__file__).with_name(name), labs)
    has_files = any(word.partition("::")[0].endswith(".py") for word in arguments)
    command = [sys.executable, "-m", "pytest", "-p", "released", "-m", "not system and not long"]
    command += [*arguments, *([] if has_files else public_files(tests))]
    return subprocess.call(command, cwd=tests, env=os.environ | {"PYTHONPATH": str(labs)})


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
