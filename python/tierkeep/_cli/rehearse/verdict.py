"""Compares the resumes with the uninterrupted start, and finds the likely cause of a difference.

Only the states decide whether the script passes. After one wrong step nearly everything differs. A
cause is a value outside the state that differs, and whose pair of values (uninterrupted, resumed)
occurs nowhere in the state. This also works if the state has only a copy of an object, under any
name. If the states agree, such a value only gets a note, because training may never depend on it.
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Iterable, Iterator
from fnmatch import fnmatchcase

from tierkeep._cli.rehearse.digest import EPOCH, Digest
from tierkeep._cli.rehearse.noise import SHARE_MIN, Row, levels, shares
from tierkeep._cli.rehearse.start import Key, Start

#: These shape the rest of the run, even if no weight differs within a few steps.
_TRAINS = ("optimizer", "scheduler", "gradient scaler")
_HAS_STATE = (*_TRAINS, "module", "object")
_RANDOM = ("random state", "random number generator")
_TENSOR = re.compile(r"<\w+\[[^>]*>")
#: The parts of the Trainer's and Lightning's states with timings and the names of log folders.
_LOGS = ("*/log_history", "*callbacks/ModelCheckpoint*", "*callbacks/Timer")
#: The Trainer's loop derives this from the restored step, to skip batches after a resume.
_OF_A_RESUME = "steps_trained_in_current_epoch"
#: More noise than this in its first step is no rounding. Later, training may have amplified it.
_NOISE_MAX = 0.05
_ABSENT = "absent"
_IF_BUFFER = ", or make it a persistent buffer"


@dataclasses.dataclass
class Verdict:
    """The result of a rehearsal. The fields are the keys of `--json`."""

    #: "exact", "within_noise", "incomplete", "nondeterministic", "not_resumed" or "unproven".
    verdict: str
    summary: str
    causes: list[str] = dataclasses.field(default_factory=list)
    differences: list[dict[str, object]] = dataclasses.field(default_factory=list)
    notes: list[str] = dataclasses.field(default_factory=list)

    @property
    def passes(self) -> bool:
        return self.verdict in ("exact", "within_noise")


@dataclasses.dataclass(eq=False)
class _Suspect:
    """Something outside the state that differs after a resume."""

    name: str
    kind: str
    rows: list[Row]
    #: Whether the state has other values of it, or a saving rank has it.
    is_partly_saved: bool
    is_on_saver: bool

    @property
    def has_moved(self) -> bool:
        return any(row.has_moved for row in self.rows)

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
                "repeats epochs: add it to the state, and start the loop there"
            )
        if self.is_partly_saved:
            return f"`{first.path}` of {what} is not restored: add it to the state{_IF_BUFFER}"
        return f"{what} is not restored: add it to the state"


class Comparison:
    """`keys` are the reports after the checkpoint that all `starts` have made."""

    def __init__(self, starts: list[Start], keys: list[Key], ignore: list[str]) -> None:
        self._starts, self._keys, self._ignore = starts, keys, [*ignore, *_LOGS, _OF_A_RESUME]
        self._first = starts[0].states
        self._checkpoint = min(self._first)[0]
        self._saved = [one for key, one in self._first.items() if key[0] == self._checkpoint]
        self._assigned = {n for event in starts[0].events("assigned") for n in event["names"]}
        #: Variables that only the loop assigns, such as the loss, do not exist at the restore.
        self._carried = {n for event in starts[1].events("variables") for n in event["names"]}
        rows = list(self._compare())
        self._all = [row for row in rows if not self._ignores(row.path)]
        self._noise = levels(self._all)
        self._shares = shares(sorted({key[0] for key in keys}), self._noise)
        self._first_noise = next(filter(None, self._noise.values()), 0)
        self._is_too_noisy = self._first_noise > _NOISE_MAX
        #: Plain values that differ between the resumes: timings, log folders, noisy metrics.
        self._unstable: set[str] = set()
        if any(row.has_floats for row in self._all):
            self._unstable = {r.path for r in self._all if not (r.repeats or _is_tensor(r))}
        self._rows = [r for r in self._all if r.path not in self._unstable and self._counts(r)]
        #: Rounding that is rare may have reached only the uninterrupted start.
        self.may_be_rare_noise = bool(self._rows) and not self._noise
        self.may_be_rare_noise &= not any(row.exceeds_noise(SHARE_MIN) for row in self._rows)
        if self.may_be_rare_noise and all(row.is_last_bits for row in self._rows):
            self._rows = []
        self._has_rounding = bool(self._noise) or (self.may_be_rare_noise and not self._rows)
        if self._has_rounding:  # It may hide a small fault of the restore itself.
            self._rows[:0] = self._wrongly_restored()
        self._suspects = self._find_suspects({row.values for row in rows})

    def _compare(self, name: str | None = None) -> Iterator[Row]:
        """All values of the state, or of the variable `name`, step by step."""

        def digest(start: Start, key: Key) -> Digest:
            state = start.states[key]
            return dict(state["outside"].get(name, ("", {}))[1] if name else state["inside"])

        previous: dict[object, tuple[str, ...]] = {}
        for key in self._keys:
            if name and not all(name in start.states[key]["outside"] for start in self._starts):
                continue
            sides = [digest(start, key) for start in self._starts]
            saved = digest(self._starts[0], (self._checkpoint, *key[1:]))
            for path in dict.fromkeys(path for side in sides for path in side):
                values = tuple(side.get(path, _ABSENT) for side in sides)
                before = previous.get((key[1:], path), ("", ""))
                yield Row(key, path, values, before, saved.get(path, _ABSENT))
                previous[key[1:], path] = values

    def _counts(self, row: Row) -> bool:
        return row.differs and (not self._noise or self._is_too_noisy or self._exceeds(row))

    def _exceeds(self, row: Row) -> bool:
        return row.exceeds_noise(self._shares.get(row.key[0], SHARE_MIN))

    def _wrongly_restored(self) -> Iterator[Row]:
        """Compares directly after the restore, when no kernel has run yet."""
        for start in self._starts[1:]:
            loaded = [event.get("tensors", {}) for event in start.events("restored")]
            for state in self._saved:
                key = self._checkpoint, state["run"], state["rank"]
                for path, saved in state["inside"].items():
                    values = [one[path] for one in loaded if path in one]
                    is_wrong = values and saved not in values and _TENSOR.match(saved)
                    if is_wrong and not self._ignores(path):
                        yield Row(key, path, (saved, values[-1]), ("", ""), saved)

    def _ignores(self, path: str) -> bool:
        return any(
            path == one or fnmatchcase(path, one) or fnmatchcase(path, f"{one}/*")
            for one in self._ignore
        )

    def _find_suspects(self, explained: set[tuple[str, ...]]) -> list[_Suspect]:
        kinds = {n: v[0] for key in self._keys for n, v in self._first[key]["outside"].items()}
        found = []
        for name, kind in kinds.items():
            compared = list(self._compare(name))
            rows = [row for row in compared if row.differs and row.values not in explained]
            is_part = kind == "module" and len(rows) < sum(row.has_moved for row in compared)
            # Rounding reaches neither a generator nor a constant.
            if kind not in _RANDOM and any(r.has_moved for r in rows):
                rows = list(filter(self._counts, rows))
            if rows and not self._ignores(name):
                is_on_saver = any(row.key[2] in self._first[row.key]["savers"] for row in rows)
                found.append(_Suspect(name, kind, rows, is_part, is_on_saver))
        # An object or a tensor may have several names. Objects go first, temporaries last.
        suspects, seen = [], set[tuple[str, ...]]()
        for suspect in sorted(
            found, key=lambda s: (s.kind == "variable", s.name not in self._carried)
        ):
            values = {row.values for row in suspect.rows}
            if suspect.kind in _TRAINS or suspect.is_epoch or not values <= seen:
                suspects.append(suspect)
            if suspect.kind != "variable" or _is_tensor(suspect.rows[0]):
                seen |= values
        return suspects

    def _is_lost(self, suspect: _Suspect) -> bool:
        """Whether `suspect` is likely to change training, even if only after these steps."""
        if suspect.kind in _RANDOM:  # Its effect may be the noise, or hide in it.
            return self._has_rounding and suspect.has_moved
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
        # A loader that counts differently has given the same batches, so a framework has moved it.
        changed = [s for s in self._suspects if s.kind != "position" and self._has_changed(s)]
        if self._rows:
            result = self._explain(lost, changed)
        elif doubt := self._doubt():
            result = Verdict("unproven", doubt)
        else:
            result = self._equal()
        if names := _names(s.name for s in self._suspects if s.kind == "variable" or s in changed):
            result.notes.insert(0, f"outside the state, these differ after a resume: {names}")
        if not self._rows:
            hints = (f"{one}. It may change training after these steps" for one in lost)
            result.notes[:0] = [*hints, *self._idle()]
        if self._rows and self._first_noise > _NOISE_MAX:
            result.notes.append(
                f"two runs from the same checkpoint begin to differ by {self._first_noise:.0%} "
                f"of what training changes. Above {_NOISE_MAX:.0%}, a correct script fails too: "
                "if rounding may be the cause, rehearse in float32 or with a higher learning rate"
            )
        return result

    def _equal(self) -> Verdict:
        last = self._keys[-1][0]
        count = sum(row.key[0] == last and row.path not in self._unstable for row in self._all)
        summary = f"after a resume from step {self._checkpoint}, all {count} values of the state "
        summary += f"{'agree' if self._has_rounding else 'are identical'} up to step {last}"
        result = Verdict("within_noise" if self._has_rounding else "exact", summary)
        if hidden := [step for step, share in self._shares.items() if share >= 1]:
            result.notes.append(
                f"training amplifies rounding to {max(self._noise.values()):.0%} of what these "
                f"steps change, so from step {hidden[0]} on, an effect on the weights may not show"
            )
        elif self._noise:
            result.notes.append(
                f"two runs from the same checkpoint differ by {max(self._noise.values()):.0e} of "
                "what these steps change, so an omission with a very small effect would not show"
            )
        elif self._has_rounding:
            result.notes.append(
                "the resumes are identical, and differ from the first start in the last bits: "
                "this is rare rounding, or an omission with a very small effect"
            )
        if names := _names(sorted({re.sub(r"/\d+\b", "/*", path) for path in self._unstable})):
            result.notes.append(f"not compared, because they differ at every start: {names}")
        if names := _names(self._unsaved()):
            result.notes.append(
                f"the loop assigns {names}, which the state seems to lack. A resume may be right "
                "by chance, as with a counter that is still 0: add each to the state, unless "
                "the script computes it from restored values"
            )
        return result

    def _unsaved(self) -> dict[str, Digest]:
        """Variables that the loop carries from step to step, and that the checkpoint has neither by
        name nor by value. They may be right again after one step, so that no comparison shows them.
        """
        inside = [item for state in self._saved for item in state["inside"].items()]
        words = {word for path, _ in inside for word in path.split("/")}
        # Short values are equal by chance.
        values = {str(self._checkpoint), *(value for _, value in inside if len(value) > 8)}
        return {
            name: digest
            for name, (kind, digest) in self._saved[0]["outside"].items()
            if kind == "variable" and name in self._carried and not self._ignores(name)
            if name.rpartition(".")[2] in self._assigned - words
            if not (values.issuperset(digest.values()) or set(digest.items()) <= set(inside))
            if not self._is_clock(name)
        }

    def _is_clock(self, name: str) -> bool:
        """Whether a plain value already differs between the resumes when they restore."""
        events = (event for start in self._starts[1:] for event in start.events("variables")[:1])
        values = {tuple(event["values"].get(name, {}).values()) for event in events}
        return len(values) > 1 and all(
            len(one) == 1 and not _TENSOR.match(one[0]) for one in values
        )

    def _has_changed(self, suspect: _Suspect) -> bool:
        """Whether the first start has changed it, unlike the step at which a start begins."""
        row = suspect.rows[0]
        early = (event["values"] for event in self._starts[0].events("variables"))
        olds = (values[suspect.name] for values in early if suspect.name in values)
        return suspect.has_moved or any(old.get(row.path) != row.values[0] for old in olds)

    def _doubt(self) -> str | None:
        """Why equal states prove nothing."""
        # Counters and generators also advance if the weights are frozen, stale or NaN.
        weights = [row for row in self._all if row.has_floats or "<complex" in row.values[0]]
        if not any(row.has_moved for row in weights or self._all):
            return (
                f"no compared {'tensor of floats' if weights else 'value'} changed after the "
                "checkpoint. Does the state have the live model, or only a copy from before "
                "training? If the weights change later, pass --at or --steps"
            )
        return None

    def _idle(self) -> Iterator[str]:
        """Hints about unsaved objects that have nothing to lose yet."""
        for state in self._saved:
            # A rank may divide its state among several runs.
            same = (one for one in self._saved if one["rank"] == state["rank"])
            for name in sorted(set.intersection(*(set(one["unsaved"]) for one in same))):
                kind, before = state["outside"].get(name, ("", {}))
                count = before.get("last_epoch", before.get("n_averaged"))
                is_idle = not before if kind == "optimizer" else count == "0"
                if is_idle and not self._ignores(name):
                    yield (
                        f"the {kind} `{name}` is not in the state, and has not stepped yet. Add it "
                        "to the state, or pass --at with a later step"
                    )

    def _explain(self, lost: list[_Suspect], changed: list[_Suspect]) -> Verdict:
        step = self._rows[0].key[0]
        early = [one for one in self._suspects if one.rows[0].key[0] <= step]
        is_rounding = bool(self._noise) and not self._is_too_noisy
        repeated = (row for row in self._rows if row.repeats)
        is_systematic = is_rounding or any(not self._noise or self._exceeds(r) for r in repeated)
        weak = ("variable",) if is_systematic else ("variable", "position")
        moved = (one for one in early if one.has_moved and one.kind not in weak and one not in lost)
        causes = list(map(str, [*lost, *moved]))
        if self._starts[1].steps[0] == self._checkpoint:
            causes.insert(0, f"step {self._checkpoint} runs twice: continue after found.step")
        summary = f"after a resume from step {self._checkpoint}, step {step} differs"
        if step == self._checkpoint:
            causes = ["the restore skips these tensors, or their object changes them as it loads"]
        if causes or is_systematic:
            carried = [one for one in changed if one in early and one.name in self._carried]
            result = Verdict("incomplete", summary, causes or self._guess(carried))
        else:
            summary = f"resumes differ from each other by more than rounding, from step {step} on"
            usual = "an unseeded generator, a dependence on the time, or unstable training"
            result = Verdict("nondeterministic", summary, [usual])
        result.causes += (
            f"the {one.kind} `{one.name}` differs at every start: seed it, or add it to the state"
            for one in early
            if one.kind in ("variable", "module") and _is_tensor(one.rows[0])
            if not (one.has_moved or one.repeats)
        )
        for row in dict.fromkeys(row for row in self._rows if row.key[0] == step):
            first, resumed, *_ = map(_short, dict.fromkeys(row.values))
            where = {"path": row.path, "rank": row.key[2], "step": step}
            result.differences.append({**where, "expected": first, "resumed": resumed})
        return result

    def _guess(self, carried: list[_Suspect]) -> list[str]:
        """The causes if no known kind of object is missing."""
        causes, differing = list(map(str, carried)), {one.name for one in self._suspects}
        tensors = (n for n, v in self._unsaved().items() if any(map(_TENSOR.match, v.values())))
        if names := _names(name for name in tensors if name not in differing):
            causes.append(f"a batch that is fetched one step ahead must be in the state: {names}")
        if self._starts[0].events("window")[0]["has_workers"]:
            causes.append(
                "random numbers in a loader's workers are not restored: try without workers"
            )
        if not causes and "DataLoader" in self._first[self._keys[0]]["outside"]:
            causes.append("a plain DataLoader does not restore its order: use StatefulDataLoader")
        return causes or ["the script resets a restored value, or loses one that the state lacks"]


def _is_tensor(row: Row) -> bool:
    return bool(_TENSOR.match(row.values[0]))


def _short(value: str) -> str:
    return match[0] if (match := _TENSOR.match(value)) else value


def _names(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)
