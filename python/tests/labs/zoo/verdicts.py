"""Compares the records of the two worker processes."""

from __future__ import annotations

from collections import defaultdict
from enum import Enum
from typing import Any, NamedTuple

CONTAINERS = ("dict", "list", "dataclass", "training_state")

#: One run: fingerprints ("checkpoint", "end"), "loads", and "error" with its "stage".
Record = dict[str, Any]


class Verdict(Enum):
    EQUAL = "equal"
    TORCH_ONLY = "equal to torch.load only"
    REFUSED_AT_START = "refused at the start"
    REFUSED_AT_STEP = "refused at a step before the first save"
    REFUSED_AT_SAVE = "refused at the first save"
    TORCH_FAILS_TOO = "does not resume with torch.load either"
    CANNOT_TRAIN = "cannot train here"
    REFUSED_AT_RESUME = "refused only at the resume"
    CRASHED = "raised an error that is not tierkeep's"
    LOADED_TWICE = "loaded more than once"
    DIFFERENT = "silently different"


FAILURES = {Verdict.REFUSED_AT_RESUME, Verdict.CRASHED, Verdict.LOADED_TWICE, Verdict.DIFFERENT}


class Result(NamedTuple):
    name: str
    container: str
    verdict: Verdict
    message: str


def compare(
    saves: dict[str, Record], resumes: dict[str, Record], container: str
) -> tuple[Verdict, str]:
    plain = saves["uninterrupted"]
    if "error" in plain:
        return Verdict.CANNOT_TRAIN, plain["error"]
    saved = saves[container]
    resumed = resumes.get(container, saved)  # A failed save is not resumed.
    reference = resumes.get("torch", saves["torch"]) if plain["fits_torch"] else plain
    if "error" in resumed:
        return _error_verdict(resumed, reference)
    if changed := _difference(saved["end"], plain["end"]):
        return Verdict.DIFFERENT, f"the run that saved: {changed}"

    # Restoring exactly what was saved is right too, as when torch casts the optimizer's state.
    expected = reference.get("checkpoint", saved["checkpoint"])
    if resumed["checkpoint"] not in (expected, saved["checkpoint"]):
        changed = _difference(resumed["checkpoint"], expected)
        return Verdict.DIFFERENT, f"after the restore: {changed}"
    expected = reference.get("end", plain["end"])
    if resumed["end"] not in (expected, plain["end"]):
        return Verdict.DIFFERENT, f"after more training: {_difference(resumed['end'], expected)}"
    if repeated := [
        f"{key}: {count} times" for key, count in resumed["loads"].items() if count > 1
    ]:
        return Verdict.LOADED_TWICE, ", ".join(repeated)
    return (Verdict.EQUAL if resumed["end"] == plain["end"] else Verdict.TORCH_ONLY), ""


def _error_verdict(record: Record, reference: Record) -> tuple[Verdict, str]:
    stage, error = record["stage"], record["error"]
    if record["refused"] and stage == "start":
        return Verdict.REFUSED_AT_START, error
    if record["refused"] and stage == "training":
        return Verdict.REFUSED_AT_STEP, error
    if record["refused"] and stage == "save":
        return Verdict.REFUSED_AT_SAVE, error
    if "error" in reference:
        return Verdict.TORCH_FAILS_TOO, f"{stage}: {error} (torch: {reference['error']})"
    if record["refused"]:
        return Verdict.REFUSED_AT_RESUME, error
    return Verdict.CRASHED, f"{stage}: {error}"


def _difference(actual: dict[str, str], expected: dict[str, str]) -> str:
    paths = [path for path in expected | actual if actual.get(path) != expected.get(path)]
    if not paths:
        return ""
    one, other = (values.get(paths[0], "missing") for values in (actual, expected))
    return f"{paths[0]} is {one}, expected {other} (differences: {len(paths)})"


def report(results: list[Result]) -> str:
    """Each message with its objects, then the counts."""
    lines = []
    counts = [f"{len({result.name for result in results})} objects, {len(results)} cases"]
    for verdict in Verdict:
        chosen = [result for result in results if result.verdict is verdict]
        title = verdict.value + (" [failure]" if verdict in FAILURES else "")
        objects = len({result.name for result in chosen})
        counts.append(f"{len(chosen):6} cases of {objects:3} objects: {title}")
        if verdict is Verdict.EQUAL or not chosen:
            continue
        lines.append(f"\n== {title}")
        groups: dict[str, dict[str, list[str]]] = defaultdict(lambda: defaultdict(list))
        for result in chosen:
            groups[result.message][result.name].append(result.container)
        for message, group in groups.items():
            names = (
                name if len(where) == len(CONTAINERS) else f"{name} ({', '.join(where)})"
                for name, where in group.items()
            )
            lines.append(f"{', '.join(names)}\n    {message}".rstrip())
    return "\n".join([*lines, "", *counts]).lstrip()
