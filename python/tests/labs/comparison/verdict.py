"""Runs the job of a seed, and finds every way in which it is worse than an undisturbed one."""

from __future__ import annotations

import collections
import logging
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from comparison.plan import Interruption, Plan, interruptions_of
from comparison.starts import UNDISTURBED, Node, Start, new_node

logger = logging.getLogger("comparison")

#: Warnings that report an interruption, not a mistake of the script.
_NOTICES = re.compile(
    "a signal has stopped training|this run has stopped early|the planned interruption"
)
_HALF_WRITTEN = re.compile("is NOT saved: it has no|^moved .* because it has no")
#: More than any job needs. One that still pauses then has the wrong final model.
_PAUSES_MAX = 10


class Verdict(NamedTuple):
    failures: list[str]
    #: If False without failures, the framework's own resume is no better.
    is_exact: bool = False


def compare(plan: Plan) -> Verdict:
    logger.info("%s", plan)
    (undisturbed,) = _without_tierkeep(plan._replace(may_pause=False), [])
    assert undisturbed.all("finished"), undisturbed.errors
    points = collections.Counter(undisturbed.all("point"))
    with new_node(plan) as node:
        starts = _run(node, interruptions_of(plan.seed, points))
        if failures := list(_wrong_exits(plan, starts)):
            return Verdict([] if _fails_by_itself(plan, starts, failures) else failures)
        if plan.way == "folder":
            failures += _lost_files(node, starts[-1])
        elif hooks := undisturbed.all("end hook"):
            messages = node.export_messages()
            failures += [f"export does not name {hook}" for hook in hooks if hook not in messages]
        if (
            plan.way != "folder"
            and plan.options["best"]
            and any("does not exist anymore" in one.errors for one in starts)
        ):
            failures.append("the Trainer warns that it ignores its best model")
    failures += _lost_steps(plan, starts)
    warnings = dict.fromkeys(_warnings(starts))
    if any(
        re.search(r" (step_|checkpoint-)\d", at) for one in starts for at in one.all("interrupted")
    ):
        warnings = [text for text in warnings if not _HALF_WRITTEN.search(text)]
    if any(
        start.all("written first")[-1:] not in ([], start.all("written")[-1:]) for start in starts
    ):
        warnings = [text for text in warnings if "follows last.ckpt, which is older" not in text]
    if any(_may_lose_steps(plan, start) for start in starts):
        warnings = [text for text in warnings if "but no tier has it now" not in text]
    resumes = collections.Counter(step for start in starts for step in start.all("step")[:1])
    without_steps = len(starts) - resumes.total()
    for step in (step for step, count in resumes.items() if count + without_steps > 3):
        warnings = [text for text in warnings if f"in a row resumed from step {step} " not in text]
    if not undisturbed.all("written"):  # It stops early, before its first checkpoint.
        warnings = [text for text in warnings if "found no new step" not in text]
    failures += [f"warning: {text}" for text in warnings if not _NOTICES.search(text)]

    expected, found = _results([undisturbed]), _results(starts)
    failures += _incomplete_backups(undisturbed, starts[-1])
    # tierkeep saves more often than the framework, so a saver may have made more backups.
    more_backups = {name for name in found.keys() - expected if name.startswith("file backup-")}
    wrong = _differences(expected, found) - more_backups
    is_exact = not wrong
    # A newer checkpoint of the Trainer itself may cost logged values, but not the model.
    took_own = any(start.all("own checkpoint") for start in starts)
    if plan.way == "folder" or (took_own and not any(name.endswith("model") for name in wrong)):
        # The same interruptions give other resumes if a step was half-written, or was lost.
        for interruptions in (_same_resumes(starts), _same_points(starts)):
            if wrong:
                theirs = _results(_without_tierkeep(plan, interruptions))
                wrong &= _differences(theirs, found)
                # Lightning's last.ckpt names the best file from before that step's validation.
                if theirs.get("best model") == "deleted":
                    wrong.discard("best model")
    elif wrong and not plan.must_be_exact:
        resumes = list(_same_resumes(starts))
        own = plan._replace(also_saves=tuple(one.step for one in resumes))
        wrong -= _differences(_results(_without_tierkeep(own, resumes)), expected)
    elif wrong and plan.trainer == "lightning" and wrong.isdisjoint(found):
        # If training ends within an epoch, its metrics are logged after the last checkpoint.
        own = plan._replace(also_saves=(max(points) + 1,))
        wrong &= _results(_without_tierkeep(own, _same_points(starts))).keys()
    if names := [name for name in expected | found if name in wrong]:
        shown = dict.fromkeys([names[0], *(name for name in names if name.endswith("model"))])
        values = (f"{name} is {found.get(name)}, not {expected.get(name)}" for name in shown)
        failures.append(f"{len(names)} results differ: {', '.join(values)}")
    return Verdict(failures, is_exact)


def _warnings(starts: list[Start]) -> Iterator[str]:
    """The warnings, except those that rightly report a pause."""
    for number, start in enumerate(starts):
        follows_pause = any(one.all("paused") for one in starts[:number])
        for text in start.all("warning"):
            if follows_pause and "a callback stopped this run" in text:
                continue
            yield text


def _run(node: Node, interruptions: Iterable[Interruption]) -> list[Start]:
    starts = []
    for interruption in (*interruptions, UNDISTURBED):
        for _ in range(_PAUSES_MAX):
            starts.append(start := node.start(interruption))
            facts = [start.all(kind) for kind in ("interrupted", "step", "written")]
            logger.info("%s in %s: trained %s, wrote %s, exit %d", interruption, *facts, start.code)
            logger.debug("%s%s", start.errors, start.all("result"))
            has_paused = start.all("paused") and start.code == 0 and not start.all("interrupted")
            # A resume may repeat the end of an epoch, and with it the pause.
            advances = any(one.all("step") for one in starts[-2:])
            if not (has_paused and advances):
                break
        if interruption.wipes:
            node.wipe()
    return starts


def _without_tierkeep(plan: Plan, interruptions: Iterable[Interruption]) -> list[Start]:
    logger.info("without tierkeep:")
    with new_node(plan._replace(way="plain")) as node:
        return _run(node, interruptions)


def _fails_by_itself(plan: Plan, starts: list[Start], failures: list[str]) -> bool:
    """Whether the framework cannot resume from its own files, with the same error."""
    if plan.way != "folder":
        return False
    return set(failures) <= set(_wrong_exits(plan, _without_tierkeep(plan, _same_points(starts))))


def _same_resumes(starts: list[Start]) -> Iterator[Interruption]:
    """Interruptions after which the framework resumes from the same steps as `starts` did."""
    for start in starts[1:]:
        if steps := start.all("step"):
            yield Interruption("SIGKILL", steps[0])
        elif start.all("finished"):
            yield UNDISTURBED


def _same_points(starts: list[Start]) -> Iterator[Interruption]:
    return (start.interruption._replace(wipes=False) for start in starts[:-1])


def _results(starts: list[Start]) -> dict[str, str]:
    """The models, the script's own files, and the last value of each metric and step."""
    logged = dict(row for start in starts for row in start.all("result"))
    return logged | {f"file {path}": text for path, text in _own_files(starts[-1]).items()}


def _own_files(start: Start) -> dict[str, str]:
    return next(iter(start.all("own files")), {})


def _backups(start: Start) -> dict[str, set[str]]:
    """The names of the files in each backup, except the empty ones."""
    backups: dict[str, set[str]] = {}
    for path, content in _own_files(start).items():
        folder, _, name = path.partition("/")
        if folder.startswith("backup-"):
            names = backups.setdefault(folder, set())
            if name and content != "empty":
                names.add(name)
    return backups


def _incomplete_backups(undisturbed: Start, last: Start) -> Iterator[str]:
    needed = min(_backups(undisturbed).values(), key=len, default=set())
    backups = _backups(last)
    if folders := [one for one, names in backups.items() if not names or needed - names]:
        first = folders[0]
        yield f"{len(folders)} backups are incomplete: {first} has {sorted(backups[first])}"


def _differences(one: dict[str, str], other: dict[str, str]) -> set[str]:
    return {name for name, _ in one.items() ^ other.items()}


def _wrong_exits(plan: Plan, starts: list[Start]) -> Iterator[str]:
    for number, start in enumerate(starts, 1):
        if start.code != 0 and not start.all("interrupted"):
            errors = re.findall(r".*(?:Error|Exception|error): .*", start.errors)
            yield f"start {number} exits with {start.code}: {errors[-2:]}"
            return
        if start.code == 0 and not start.all("finished"):
            yield f"start {number} exits with 0 before the script has finished"
        if start.code == 0 and plan.must_be_exact and not start.all("paused"):
            models = {_results([one]).get("final model") for one in (start, starts[-1])}
            if len(models) > 1:
                yield f"start {number} exits with 0, but a later one ends with another model"


def _lost_steps(plan: Plan, starts: list[Start]) -> Iterator[str]:
    """A job that always began again would have the right result too."""
    safe = 0
    for number, start in enumerate(starts, 1):
        steps = start.all("step")
        if steps and steps[0] < safe:
            yield f"start {number} resumes from step {steps[0]}, but step {safe} was saved"
        if plan.way == "folder":
            safe = max([safe, *start.all("written")])
            if f"checkpoint-{safe}" in start.all("deleted"):
                safe = 0  # With `save_total_limit=1`, the Trainer ends with only its best step.
        elif every := plan.options["every"]:
            safe = max([safe, *(step for step in steps if step % every == 0)])
        if _may_lose_steps(plan, start):
            safe = 0


def _may_lose_steps(plan: Plan, start: Start) -> bool:
    """Whether the node was wiped while the start's steps may have been only in RAM."""
    has_closed = plan.way == "folder" and start.interruption.how != "SIGKILL"
    return start.interruption.wipes and not has_closed and start.code not in (0, 143)


def _lost_files(node: Node, last: Start) -> Iterator[str]:
    """After exit code 0, the folder may be deleted."""
    files = {path: path.read_bytes() for path in map(Path, last.all("file"))}
    node.wipe()
    node.restore_folder()
    for path, content in files.items():
        if not path.exists() or path.read_bytes() != content:
            yield f"{path.parent.name}/{path.name} is lost with the folder"
