"""The command: the order of the starts, the report, and the clean-up."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
import re
import shutil
import signal
import sys
import tempfile
import uuid
from collections.abc import Callable
from typing import Any

from tierkeep import _tierkeep
from tierkeep._cli.rehearse import scratch
from tierkeep._cli.rehearse.start import Key, Start
from tierkeep._cli.rehearse.verdict import Comparison, Verdict

_STARTS_MAX = 4
_SHOWN_MAX = 8
_OUTPUT_LINES = 30
#: These start the script without our environment, or out of reach. It would save to the real run.
_REMOTE = ("docker", "podman", "kubectl", "ssh", "sudo", "su", "sbatch", "qsub", "bsub", "ray")
#: The temporary folders of tierkeep, multiprocessing and torchrun, which a killed script leaves.
_TEMPORARY = re.compile(r"(tierkeep-|pymp-|torchelastic_)\w{8}")
_UNPROTECTED = (
    "existing files are protected from Python, torch and safetensors, but not from shell commands, "
    'other native code (HDF5, SQLite, Arrow) or mode "r+" above 1 GiB. New files, uploads and '
    "experiment trackers are real"
)


class _Ended(Exception):
    """The rehearsal cannot get to a comparison."""

    def __init__(self, verdict: str, summary: str, *causes: str) -> None:
        self.result = Verdict(verdict, summary, list(causes))


def main(arguments: list[str]) -> int:
    """Runs `tierkeep rehearse` with the arguments of the process; returns its exit code."""
    after = arguments.index("rehearse") + 1
    with tempfile.TemporaryFile() as file:
        flag = f"--python-task=/proc/self/fd/{file.fileno()}"
        code = _tierkeep.command(["tierkeep", *arguments[:after], flag, *arguments[after:]])
        text = file.read()
    if code or not text:
        return code
    task = json.loads(text)
    command = arguments[-task["words"] :]
    program = os.path.basename(command[0])
    if program in _REMOTE or (program == "env" and command[1:2] in (["-i"], ["-"])):
        _log(f"error: a script that {program} starts would save to its real run")
        _log("hint: run `tierkeep rehearse` where the script runs, as its direct launcher")
        return 2
    if shutil.which(command[0]) is None:
        _log(f"error: {command[0]} was not found, or is not executable")
        _log("hint: give the complete command, as in `tierkeep rehearse -- python train.py`")
        return 2
    _log(f"note: {_UNPROTECTED}")
    rehearsal = _Rehearsal(command, task)
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:
            # No exception, so that a second Ctrl-C cannot interrupt the clean-up.
            signal.signal(number, lambda number, _: rehearsal.signals.append(number))
    try:
        result = rehearsal.run()
    except _Ended as ended:
        result = ended.result
    except OSError as error:
        result = Verdict("unproven", str(error))
    finally:
        rehearsal.clean_up()
    if task["json"]:
        tiers = [start.source for start in rehearsal.starts if start.source]
        more = {"starts": len(rehearsal.starts), "resumed_from": tiers}
        print(json.dumps(dataclasses.asdict(result) | more, indent=2))
    else:
        _print(result)
    return 128 + rehearsal.signals[0] if rehearsal.signals else int(not result.passes)


def _log(line: str) -> None:
    print(line, file=sys.stderr, flush=True)


def _print(result: Verdict) -> None:
    print(f"{result.verdict.replace('_', ' ')}: {result.summary}")
    has_ranks = any(row["rank"] for row in result.differences)
    # Numbers first: they say more than the checksums of tensors.
    rows = sorted(result.differences, key=lambda row: str(row["expected"]).startswith("<"))
    for row in rows[:_SHOWN_MAX]:
        rank = f" (rank {row['rank']})" if has_ranks else ""
        values = f": {row['resumed']} instead of {row['expected']}"
        print(f"  {row['path']}{rank}{'' if '<' in values else values}")
    if len(rows) > _SHOWN_MAX:
        print(f"  and {len(rows) - _SHOWN_MAX} more")
    for cause in result.causes:
        print(f"likely cause: {cause}")
    for note in result.notes:
        print(f"note: {note}")


class _Rehearsal:
    def __init__(self, command: list[str], task: dict[str, Any]) -> None:
        self._command, self._task = command, task
        root = task["ram_dir"] or os.environ.get("TIERKEEP_RAM_DIR") or "/dev/shm"
        root = _tierkeep.parse_path(root)
        self._folder = os.path.abspath(os.path.join(root, scratch.PREFIX + uuid.uuid4().hex[:12]))
        self.starts: list[Start] = []
        self.signals: list[int] = []

    def run(self) -> Verdict:
        first = self._train(self._task["at"])
        if not _has_later_step(first) and self._task["at"] is None and len(first.steps) > 1:
            # The script has ended before the default step.
            at, middle = first.events("window")[0]["early"], first.steps[len(first.steps) // 2 - 1]
            self._remove_runs()
            first = self._train(at if at <= first.steps[-2] else max(1, middle))
        if not _has_later_step(first):
            self._show_output(first)
            raise _Ended("unproven", *_why_nothing(first))
        checkpoint = min(first.states)[0]
        keys = sorted(key for key in first.states if key[0] > checkpoint)
        if not all(map(first.is_complete, first.states)):
            raise _Ended("unproven", "the ranks did not save the same steps")
        runs: dict[str, list[str]] = {}
        for run, rank in {key[1:] for key in keys}:
            runs.setdefault(str(rank), []).append(run)
        # If training has ended, the resumes get the chance to go beyond its last step.
        end = first.steps[-1] if first.code == 0 else None
        last = keys[-1][0] if end is None else end + 1
        plan = first.plan._replace(at=checkpoint, last=last, runs=runs)
        caches = [place for place in scratch.registered(self._folder) if place["is_cache"]]
        is_bucket = any(event["is_bucket"] for event in first.events("opened"))
        sources = ["ram", *["disk"] * bool(caches or not is_bucket), *["bucket"] * is_bucket]
        starts = [first]
        for source in sources[len(self.starts) - _STARTS_MAX :]:
            starts.append(self._resume(first, plan, source))
        common, comparison = self._compare(starts, keys)
        if comparison and comparison.may_be_rare_noise and len(self.starts) < _STARTS_MAX:
            starts.append(self._resume(first, plan, sources[-1]))
            common, comparison = self._compare(starts, keys)
        result = comparison.verdict() if comparison else None
        if result is None or (common != keys and result.passes):
            step = next(key[0] for key in keys if key not in common)
            why = "the script counts steps differently after a resume, or saves by the clock"
            raise _Ended("unproven", f"the resumed script did not save step {step}", why)
        if end and result.verdict != "incomplete" and any(one.steps[-1] > end for one in starts):
            summary = f"training ends at step {end}, but goes on after a resume"
            why = "the loop's end depends on a value that is not restored, or ignores found.step"
            return Verdict("incomplete", summary, [why, *result.causes], notes=result.notes)
        epoch = first.events("window")[0]["epoch"]
        if result.passes and epoch and checkpoint // epoch == (keys[-1][0] - 1) // epoch:
            result.notes.append(
                f"these steps may not include the end of an epoch ({epoch} batches): pass --at "
                "with a step shortly before the end of the second one, to test that and the epoch "
                "counter"
            )
        return result

    def _compare(self, starts: list[Start], keys: list[Key]) -> tuple[list[Key], Comparison | None]:
        common = [key for key in keys if all(key in start.states for start in starts)]
        return common, Comparison(starts, common, self._task["ignore"]) if common else None

    def _train(self, at: int | None) -> Start:
        os.makedirs(self._folder, mode=0o700)
        scratch.copies(self._folder).mkdir(mode=0o700, exist_ok=True)
        start = Start(scratch.Plan(self._folder, os.getpid(), 0, at, self._task["steps"]))
        self._run(start, "training to a checkpoint and a few steps further", start.is_waiting)
        return start

    def _resume(self, first: Start, plan: scratch.Plan, source: str) -> Start:
        faster = [plan.ram_dir] * (source != "ram")
        if source == "bucket":
            faster += (one["root"] for one in scratch.registered(self._folder) if one["is_cache"])
        for folder in faster:
            with contextlib.suppress(FileNotFoundError):
                shutil.rmtree(folder)
        start, checkpoint = Start(plan._replace(number=len(self.starts)), source), plan.at or 0
        wanted = {key for key in first.states if key[0] > checkpoint}

        def started_over() -> bool:
            return any(step < checkpoint or step == first.steps[0] for step in start.steps[:1])

        def is_done() -> bool:
            is_past = any(step > max(wanted)[0] for step in start.steps[-1:]) and not start.states
            is_over = first.code != 0 or start.code is not None
            has_all = is_over and wanted <= start.states.keys()
            return started_over() or is_past or has_all or start.is_waiting()

        removed = {"ram": "", "disk": ", without RAM", "bucket": ", without RAM and disk"}[source]
        self._run(start, f"resuming from step {checkpoint}{removed}", is_done)
        stored = {event["step"] for event in first.events("stored")}
        has_read = any(event["step"] in stored for event in start.events("restored"))
        if has_read and not started_over():
            return start
        opened, before = (
            {event["run"] for event in one.events("opened")} for one in (start, first)
        )
        if has_read:
            why = "it restores the state, but counts steps from the start: begin after found.step"
        elif any(event["fresh"] for event in start.events("opened")):
            why = "fresh=True abandons the checkpoints at every start"
        elif opened - before:
            why = f"the path of the run changes from start to start: {min(opened - before)}"
        else:
            why = "it calls no restore, or only with a flag or if it finds files in the real run"
        raise _Ended("not_resumed", f"the script did not continue from step {checkpoint}", why)

    def _run(self, start: Start, purpose: str, is_done: Callable[[], bool]) -> None:
        self.starts.append(start)
        name, timeout_s = f"start {len(self.starts)}", self._task["timeout_s"]
        _log(f"{name}: {purpose}")
        verbose = self._task["verbose"]
        start.run(self._command, timeout_s, verbose, lambda: bool(self.signals) or is_done())
        if self.signals:
            raise _Ended("unproven", "the rehearsal was interrupted")
        if errors := start.events("error"):
            raise _Ended("unproven", errors[0]["text"])
        if is_done() or start.code == 0:
            return
        self._show_output(start)
        if start.code is None:
            step = f"after step {start.steps[-1]}" if start.steps else "at all"
            why = "the script never saves, hangs, or needs a longer --timeout"
            raise _Ended("unproven", f"{name} saved no step {step} within {timeout_s:g} s", why)
        how = f"exit code {start.code}" if start.code > 0 else f"signal {-start.code}"
        stdin = "the script reads stdin, which is empty: use sh -c 'python train.py < FILE'"
        causes = [stdin] if b"EOFError" in start.output or b"stdin" in start.output else []
        raise _Ended("unproven", f"the script failed in {name}, with {how}", *causes)

    def _show_output(self, start: Start) -> None:
        if not self._task["verbose"]:
            for line in start.output.decode(errors="replace").splitlines()[-_OUTPUT_LINES:]:
                _log(f"  | {line}")

    def clean_up(self) -> None:
        self._remove_runs()
        copies = scratch.copies(self._folder)
        for path in (link.readlink() for link in copies.glob("*.new")):
            if path.parent == copies.parent and _TEMPORARY.fullmatch(path.name):
                shutil.rmtree(path, ignore_errors=True)
        shutil.rmtree(copies, ignore_errors=True)

    def _remove_runs(self) -> None:
        failures = [scratch.remove(place) for place in scratch.registered(self._folder)]
        shutil.rmtree(self._folder, ignore_errors=True)
        for failure in filter(None, failures):
            _log(f"warning: {failure}")


def _has_later_step(start: Start) -> bool:
    return len({key[0] for key in start.states}) > 1


def _why_nothing(start: Start) -> tuple[str, str]:
    if start.steps:
        return (
            f"the script ended at step {start.steps[-1]}, so there is nothing to compare",
            "it needs a checkpoint and a later step: train for longer, or pass a smaller --at",
        )
    if start.events("opened"):
        return (
            "the script ended and never saved",
            "it does not use ckpt.loop, ckpt.step or ckpt.save",
        )
    return "the script ended and never saved", "it creates no tierkeep.Checkpointer or adapter"
