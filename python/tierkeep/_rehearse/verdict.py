"""Compares the resumes with the uninterrupted start, and finds the likely cause of a difference.

After one wrong step nearly everything differs. A cause is a value outside the state that differs,
and whose pair of values (uninterrupted, resumed) occurs nowhere in the state. This also works if
the state has only a copy of an object, under any name.
"""

from __future__ import annotations

import dataclasses
import re
import shlex
from fnmatch import fnmatchcase
from typing import NamedTuple

from tierkeep._rehearse.digest import EPOCH
from tierkeep._rehearse.start import Key, Start

#: These shape the rest of the run, even if no weight differs within a few steps.
_TRAINS = ("optimizer", "scheduler", "gradient scaler")
_HAS_STATE = (*_TRAINS, "module", "object")
_FLOAT = re.compile(r"<b?float|<complex|<value|<bytes|-?\d+[.e]|-?inf|nan")
_WEIGHTS = re.compile(r"<b?float|<complex")
_ABSENT = "absent"


@dataclasses.dataclass
class Verdict:
    """The result of a rehearsal. The fields are the keys of `--json`."""

    #: "exact", "incomplete", "nondeterministic", "not_resumed" or "unproven".
    verdict: str
    summary: str
    causes: list[str] = dataclasses.field(default_factory=list)
    differences: list[dict[str, object]] = dataclasses.field(default_factory=list)
    notes: list[str] = dataclasses.field(default_factory=list)


class _Difference(NamedTuple):
    key: Key
    path: str
    #: The value of the uninterrupted start, and then those of the resumes.
    values: tuple[str, ...]

    @property
    def repeats(self) -> bool:
        return len(set(self.values[1:])) == 1


def _differences(key: Key, digests: list[dict[str, str]]) -> list[_Difference]:
    paths = dict.fromkeys(path for digest in digests for path in digest)
    rows = ((path, tuple(digest.get(path, _ABSENT) for digest in digests)) for path in paths)
    return [_Difference(key, path, values) for path, values in rows if len(set(values)) > 1]


@dataclasses.dataclass
class _Suspect:
    """Something outside the state that differs after a resume."""

    name: str
    kind: str
    rows: list[_Difference] = dataclasses.field(default_factory=list)
    #: Whether training has changed one of these values.
    has_moved: bool = False
    #: Whether the state has other values of it, or a saving rank has it.
    is_partly_saved: bool = False
    is_on_saver: bool = False

    @property
    def repeats(self) -> bool:
        return all(row.repeats for row in self.rows)

    @property
    def is_epoch(self) -> bool:
        return bool(EPOCH.fullmatch(self.name)) and self.rows[0].values[0].isdigit()

    def __str__(self) -> str:
        first, what = self.rows[0], f"the {self.kind} `{self.name}`"
        if self.kind == "position":
            return (
                "the position of a DataLoader is not in the state: use torchdata's "
                "StatefulDataLoader, and add this data loader to the state"
            )
        if self.kind == "random state":
            what = f"the random state of {self.name.split()[0]}"
        if not self.is_on_saver:
            return f"{what} differs on rank {first.key[2]}, which does not save: remove ranks="
        if self.kind == "random state":
            return f'{what} is not restored: add "rng": tierkeep.Rng() to the state'
        if self.is_epoch:
            return (
                f"{what} is {first.values[1]} instead of {first.values[0]}, so a resumed run "
                "repeats epochs: add it to the state, and start the loop there. If training does "
                f"not depend on it, pass --ignore {self.name}"
            )
        if self.is_partly_saved:
            return f"`{first.path}` of {what} is not restored: add it to the state"
        return f"{what} is not restored: add it to the state"


class Comparison:
    """`keys` are the reports after the checkpoint that all `starts` have made."""

    def __init__(self, starts: list[Start], keys: list[Key], ignore: list[str]) -> None:
        self._starts, self._keys, self._ignore = starts, keys, ignore
        self._first = starts[0].states
        self._checkpoint = min(self._first)[0]
        rows = [
            row
            for key in keys
            for row in _differences(key, [start.states[key]["inside"] for start in starts])
        ]
        self._rows = [row for row in rows if not self._ignores(row.path)]
        self._suspects = self._find_suspects({row.values for row in rows})

    def _ignores(self, path: str) -> bool:
        return any(
            path == one or fnmatchcase(path, one) or fnmatchcase(path, f"{one}/*")
            for one in self._ignore
        )

    def _find_suspects(self, explained: set[tuple[str, ...]]) -> list[_Suspect]:
        found: dict[str, _Suspect] = {}
        for key in self._keys:
            sides = [start.states[key]["outside"] for start in self._starts]
            before = self._first[self._checkpoint, key[1], key[2]]["outside"]
            for name, (kind, now) in sides[0].items():
                if self._ignores(name) or not all(name in side for side in sides):
                    continue
                differing = _differences(key, [side[name][1] for side in sides])
                if rows := [row for row in differing if row.values not in explained]:
                    suspect = found.setdefault(name, _Suspect(name, kind))
                    old = before[name][1] if name in before else {}
                    suspect.rows += rows
                    suspect.has_moved |= any(old.get(r.path) != now.get(r.path) for r in rows)
                    suspect.is_partly_saved |= kind == "module" and len(rows) < len(differing)
                    suspect.is_on_saver |= key[2] in self._first[key]["savers"]
        # One value may have several names. Objects go before variables.
        suspects, seen = [], set[tuple[str, ...]]()
        for suspect in sorted(found.values(), key=lambda one: one.kind == "variable"):
            values = {row.values for row in suspect.rows}
            if suspect.kind in _TRAINS or suspect.is_epoch or not values <= seen:
                suspects.append(suspect)
            seen |= values
        return suspects

    def _is_lost(self, suspect: _Suspect) -> bool:
        """Whether `suspect` fails the rehearsal even if the states are equal."""
        if suspect.kind != "variable":
            return suspect.kind in (_HAS_STATE if suspect.has_moved else _TRAINS)
        if suspect.is_epoch:
            return not self._rows
        # An average of the weights, or moments: tensors with the shapes of saved ones.
        saved = {v.rpartition(" ")[0] for v in self._first[suspect.rows[0].key]["inside"].values()}
        forms = {row.values[0].rpartition(" ")[0] for row in suspect.rows}
        is_like_weights = forms <= saved and all("float" in form for form in forms)
        return is_like_weights and suspect.has_moved and not self._rows

    def verdict(self) -> Verdict:
        lost = [one for one in self._suspects if self._is_lost(one)]
        if self._rows:
            return self._explain(lost)
        if lost:
            summary = "the saved state resumes exactly, but training changes more than that"
            return Verdict("incomplete", summary, list(map(str, lost)))
        if doubt := self._doubt():
            return Verdict("unproven", doubt)
        last = self._keys[-1][0]
        paths = (
            path for key in self._keys if key[0] == last for path in self._first[key]["inside"]
        )
        count = sum(not self._ignores(path) for path in paths)
        summary = f"after a resume from step {self._checkpoint}, all {count} values of the state "
        summary += f"are identical up to step {last}"
        # A loader that counts differently has given the same batches, so a framework has moved it.
        others = [one for one in self._suspects if one.kind != "position" and one.repeats]
        others = [one for one in others if self._has_changed(one)]
        if not others:
            return Verdict("exact", summary)
        flags = " ".join(f"--ignore {shlex.quote(one.name)}" for one in others)
        cause = (
            f"not restored, without effect in these steps: {_names(others)}. If training depends "
            f"on one later, as on a best loss, add it to the state. For the others, pass {flags}"
        )
        return Verdict("unproven", f"{summary}, but the script loses other values", [cause])

    def _has_changed(self, suspect: _Suspect) -> bool:
        """Whether the first start has changed it, unlike the step at which a start begins."""
        row = suspect.rows[0]
        early = (event["values"] for event in self._starts[0].events("variables"))
        olds = (values[suspect.name] for values in early if suspect.name in values)
        return suspect.has_moved or any(old.get(row.path) != row.values[0] for old in olds)

    def _doubt(self) -> str | None:
        """Why equal states prove nothing."""
        pairs = [
            (self._first[self._checkpoint, key[1], key[2]], self._first[key]) for key in self._keys
        ]
        values = [
            (value, old["inside"].get(path) != value)
            for old, new in pairs
            for path, value in new["inside"].items()
            if not self._ignores(path)
        ]
        # Counters and generators also advance if the weights are frozen, stale or NaN.
        weights = [row for row in values if _WEIGHTS.match(row[0])]
        if not any(has_changed for _, has_changed in weights or values):
            return (
                f"no compared {'tensor of floats' if weights else 'value'} changed after the "
                "checkpoint. Does the state have the live model, or only a copy from before "
                "training? If the weights change later, pass --at or --steps"
            )
        for old, new in pairs:
            # A rank may divide its state among several runs.
            same = (one for _, one in pairs if one["rank"] == new["rank"])
            for name in sorted(set.intersection(*(set(one["unsaved"]) for one in same))):
                kind, before = old["outside"].get(name, ("", {}))
                is_idle = before.get("last_epoch") == "0" if kind == "scheduler" else not before
                if kind and is_idle and not self._ignores(name):
                    return (
                        f"the {kind} `{name}` is not in the state, and has not stepped yet. Add it "
                        "to the state, or pass --at with a later step"
                    )
        inside = [path for _, one in pairs for path in one["inside"]]
        for name, (_, values) in pairs[-1][1]["outside"].items():
            is_idle = values.get("n_averaged") == "0" and not self._ignores(name)
            if is_idle and not any(path.endswith("n_averaged") for path in inside):
                return (
                    f"the weight average `{name}` is not in the state, and has not been updated "
                    "yet. Add it to the state, or pass --at with a later step"
                )
        # In the first epoch, a counter that starts over is right too.
        if not any(re.search(r"(?<!last_)epoch", path) for path in inside):
            outside = pairs[0][0]["outside"]
            for name, first in self._starts[0].events("window")[0]["counters"].items():
                is_first = name in outside and first in outside[name][1].values()
                if is_first and not self._ignores(name):
                    return (
                        f"the variable `{name}` is not in the state, and the checkpoint is in the "
                        "first epoch. Add it to the state, or pass --at with a step of a later "
                        f"epoch. If the script computes it from the step, pass --ignore {name}"
                    )
        return None

    def _explain(self, lost: list[_Suspect]) -> Verdict:
        step = self._rows[0].key[0]
        repeats = all(row.repeats for row in self._rows)
        early = [one for one in self._suspects if one.rows[0].key[0] <= step]
        moved = [one for one in early if one.has_moved]
        variables = [one for one in moved if one.kind == "variable" and one.repeats]
        # Noise in the arithmetic explains neither other batches, nor other counters and rates.
        unstable = {row.path for row in self._rows if not row.repeats}
        counters = [
            row
            for row in self._rows
            if row.path not in unstable
            and (row.path.endswith("/lr") or not _FLOAT.match(row.values[0]))
        ]
        has_other_batches = any(one.rows[0].values[0].startswith("<") for one in variables)
        is_incomplete = repeats or has_other_batches or bool(counters)
        weak = ("variable",) if is_incomplete else ("variable", "position")
        named = [*lost, *(one for one in moved if one.kind not in weak and one not in lost)]
        causes = list(map(str, named))
        if self._starts[1].steps[0] == self._checkpoint:
            causes.insert(0, f"step {self._checkpoint} runs twice: continue after found.step")
        constants = [one for one in early if not (one.has_moved or one.repeats)]
        unseeded = [
            f"the {one.kind} `{one.name}` differs at every start: seed it, or add it to the state"
            for one in constants
            if one.kind in ("variable", "module") and re.match(r"<\w+\[", one.rows[0].values[0])
        ]
        if causes or is_incomplete:
            summary = f"after a resume from step {self._checkpoint}, step {step} differs"
            result = Verdict("incomplete", summary, causes or self._guess(variables, counters))
            result.causes += unseeded
        else:
            summary = (
                f"resumes from the same checkpoint differ from each other, from step {step} on. "
                "Counters, learning rates and batches show no sign of an incomplete state"
            )
            usual = (
                "nondeterministic kernels (see torch.use_deterministic_algorithms), an unseeded "
                "generator, or a time in the state (skip it with --ignore)"
            )
            result = Verdict("nondeterministic", summary, unseeded or [usual])
        for row in self._rows:
            if row.key[0] == step:
                resumed = next(value for value in row.values if value != row.values[0])
                where = {"path": row.path, "rank": row.key[2], "step": step}
                result.differences.append({**where, "expected": row.values[0], "resumed": resumed})
        return result

    def _guess(self, variables: list[_Suspect], counters: list[_Difference]) -> list[str]:
        """The causes if no known kind of object is missing."""
        # Variables that the loop assigns, such as the loss, do not exist at the restore.
        restores = self._starts[1].events("restored")
        existed = {name for event in restores for name in event.get("names", ())}
        carried = [one for one in variables if one.name in existed]
        has_tensors = any(one.rows[0].values[0].startswith("<") for one in carried)
        if not has_tensors and (ahead := self._overwritten(existed)):
            names = ", ".join(f"`{name}`" for name in ahead[:8])
            cause = f"a batch that is fetched one step ahead must be in the state: {names}"
            others = [f"or the cause is one of these variables: {_names(carried)}"]
            return [cause, *others] if carried else [cause]
        if carried:
            return list(map(str, carried))
        causes = [
            f"{row.path} is saved, but continues differently: does the script reset it, or ignore "
            "the restored value?"
            for row in counters[:1]
        ]
        if "DataLoader" in self._first[self._keys[0]]["outside"]:
            causes.append("a plain DataLoader does not restore its order: use StatefulDataLoader")
        if variables:
            causes.append(f"one of these variables may belong in the state: {_names(variables)}")
        return causes or ["something outside the state, such as gradients or a worker's generator"]

    def _overwritten(self, existed: set[str]) -> list[str]:
        """Tensors outside the state that exist before the loop, and that a step replaces. They are
        right again after the first step, so no comparison shows them.
        """
        key = self._rows[0].key
        old, new = self._first[self._checkpoint, key[1], key[2]], self._first[key]["outside"]
        saved = set(old["inside"].values())
        return [
            name
            for name, (kind, digest) in old["outside"].items()
            if kind == "variable" and name in existed and name in new and new[name][1] != digest
            if not self._ignores(name) and not any(one.name == name for one in self._suspects)
            if any(value.startswith("<") and value not in saved for value in digest.values())
        ]


def _names(suspects: list[_Suspect]) -> str:
    return ", ".join(f"`{one.name}`" for one in suspects[:8])
