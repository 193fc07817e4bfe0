"""What a start has left for its user to see, as named values that do not depend on timing."""

from __future__ import annotations

import collections
import hashlib
import json
import re
import stat
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

from agents import COMMAND

Facts = dict[str, str]

_SPEEDS = re.compile(r"('train_(?:runtime|\w+_per_second)': )[^,}]+")
#: tierkeep's own entries in a run's folder. The others there are a framework's.
_OF_RUN = re.compile(r"\d{20}|_.*|attempts")
#: Their content has times or random ids, so only their names and permissions are compared.
_VARYING_CONTENT = ("_CHECKPOINT_METADATA", ".metadata", "*.ocdbt", "tierkeep.json")
#: tierkeep's records in a trainer's folder, and the randomly named data files of Orbax.
_IGNORED = re.compile(r"(^|/)(\.tierkeep(/|$)|d/)")


def _digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:12]


def of_process(code: int, output: str, records: Sequence[Sequence[str]]) -> Facts:
    facts = {"exit code": str(code), "output": _SPEEDS.sub(r"\1#", output)}
    calls = [value for kind, value in records if kind == "call"]
    for name, count in collections.Counter(calls).items():
        facts[f"calls of {name}"] = str(count)
    facts["order of calls"] = _digest(" ".join(calls).encode())
    return facts | {kind: value for kind, value in records if kind == "weights"}


def of_files(folder: Path, runs: Sequence[Path]) -> Facts:
    """The permissions and the content of all files that are not tierkeep's own."""
    own = [entry for run in runs for entry in run.glob("*") if _OF_RUN.fullmatch(entry.name)]
    facts = {}
    for path in folder.rglob("*"):
        name = str(path.relative_to(folder))
        if _IGNORED.search(name) or any(map(path.is_relative_to, own)):
            continue
        value = stat.filemode(path.lstat().st_mode)
        if path.is_file() and not any(map(path.match, _VARYING_CONTENT)):
            value += " " + _digest(path.read_bytes().replace(bytes(folder), b""))
        facts[f"file {name}"] = value
    return facts


def folder_of(run: str, folder: Path) -> Path:
    return folder / run.removeprefix("file://")


def of_run(run: str, folder: Path, environment: Mapping[str, str], was_killed: bool) -> Facts:
    """A kill may come before or after retention, so only each tier's newest step counts then."""
    path = folder_of(run, folder)
    name = path.relative_to(folder)
    command = [COMMAND, "ls", run, "--json"]
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)
    facts = {f"exit code of ls {name}": str(done.returncode)}
    if done.returncode != 0:
        return facts
    tiers = collections.defaultdict(list)
    for step in json.loads(done.stdout)["steps"]:
        if step["resume"]:
            facts[f"resume step of {name}"] = str(step["step"])
        for tier, ranks in step["tiers"].items():
            if ranks:
                tiers[tier].append(step["step"])
    for tier, steps in tiers.items():
        compared = [max(steps)] if was_killed else sorted(steps)
        facts[f"{tier} steps of {name}"] = " ".join(map(str, compared))
    entries = [entry for step in path.glob("[0-9]" * 20) for entry in (step, *step.rglob("*"))]
    modes = {stat.filemode(entry.lstat().st_mode) for entry in entries}
    facts[f"permissions of the steps of {name}"] = " ".join(sorted(modes))
    return facts
