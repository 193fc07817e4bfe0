"""Separates the effect of a resume from rounding noise.

The resumes run undisturbed from one checkpoint, so what differs between them is noise. If they
agree in every bit, any difference to the uninterrupted start counts, unless all differences
are in the last bits.
"""

from __future__ import annotations

import itertools
import math
from typing import NamedTuple

from tierkeep._cli.rehearse.digest import numbers
from tierkeep._cli.rehearse.start import Key

#: A difference counts if it is so many times the noise, and this share of the trained change.
#: Noise has rare jumps, as when one start rounds the input of a ReLU to the other side of zero.
_FACTOR, SHARE_MIN = 10, 0.01
#: In unstable training, one start may begin to diverge so many steps before the others.
_LEAD_STEPS = 3
#: The first step begins with identical bits, so a larger share always counts there.
_FIRST_SHARE_MAX = 0.1


class Row(NamedTuple):
    """One value at one step. The tuples have the uninterrupted start, and then the resumes."""

    key: Key
    path: str
    values: tuple[str, ...]
    previous: tuple[str, ...]
    at_checkpoint: str

    @property
    def differs(self) -> bool:
        return len(set(self.values)) > 1

    @property
    def repeats(self) -> bool:
        return len(set(self.values[1:])) == 1

    @property
    def has_moved(self) -> bool:
        return self.values[0] != self.at_checkpoint

    @property
    def has_floats(self) -> bool:
        return bool(numbers(self.values[0]))

    @property
    def noise(self) -> float:
        return max(_distance(*pair) for pair in itertools.product(self.values[1:], repeat=2))

    @property
    def change(self) -> float:
        """How far training has moved a tensor of floats. A new one has started at zero."""
        change = _distance(self.values[0], self.at_checkpoint)
        return change if change < math.inf else math.hypot(*numbers(self.values[0]))

    @property
    def is_last_bits(self) -> bool:
        if not self.has_floats:
            return not self.exceeds_noise(1e-6)
        rounding = _FACTOR * numbers(self.values[0])[0]
        return _gap(self.values) <= min(rounding, SHARE_MIN * self.change)

    def exceeds_noise(self, share: float) -> bool:
        if self.has_floats:
            # Training amplifies the noise of earlier steps.
            noise = max(self.noise, _gap(self.previous), numbers(self.values[0])[0])
            return _gap(self.values) > max(_FACTOR * noise, share * self.change)
        first, resumed = self.values[:2]
        if first.lstrip("-").isdigit() or self.path.endswith("lr"):
            return self.repeats
        try:
            return self.repeats and not math.isclose(float(first), float(resumed), rel_tol=share)
        except ValueError:
            return self.repeats


def _distance(one: str, other: str) -> float:
    if one == other:
        return 0
    a, b = numbers(one), numbers(other)
    distance = math.dist(a, b) if a and b else math.inf
    return math.inf if math.isnan(distance) else distance


def _gap(values: tuple[str, ...]) -> float:
    return min(_distance(values[0], value) for value in values[1:])


def levels(rows: list[Row]) -> dict[int, float]:
    """By step, from the first noisy one: the median ratio of noise to trained change."""
    found: dict[int, float] = {}
    for step, group in itertools.groupby(rows, lambda row: row.key[0]):
        tensors = [row for row in group if row.has_floats]
        if found or not all(row.repeats for row in tensors):
            ratios = sorted(row.noise / row.change for row in tensors if row.change)
            found[step] = ratios[len(ratios) // 2] if ratios else 0
    return found


def shares(steps: list[int], noise: dict[int, float]) -> dict[int, float]:
    """By step: the share of the trained change that rounding may explain."""
    found = {}
    for at, step in enumerate(steps):
        level = max(noise.get(one, 0) for one in steps[at : at + 1 + _LEAD_STEPS])
        found[step] = min(max(SHARE_MIN, _FACTOR * level), math.inf if at else _FIRST_SHARE_MAX)
    return found
