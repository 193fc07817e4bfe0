"""The Markdown report: the machine, the verdicts, and the figures beside their targets."""

from __future__ import annotations

import math
import threading
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

#: For each row: its figure, the figures whose smallest divides it, and the target.
RATIOS: dict[str, tuple[str, list[str], float | None]] = {
    "training lost by an overlapped save / DCP's fastest mode":
        ("overlap lost_s", ["dcp lost_s"], 0.5),
    "training lost by an overlapped save / a blocking DMA":
        ("overlap lost_s", ["overlap dma_down_s"], 0.1),
    "a blocking save / DMA":
        ("blocking save_s", ["blocking dma_down_s"], 1.15),
    "a verified resume from RAM in a new process / DMA":
        ("blocking resume_s", ["blocking dma_up_s"], 1.5),
    "the same / the faster of `torch.load` and `dcp.load`":
        ("blocking resume_s", ["torch resume_s", "dcp resume_s"], 0.5),
    "JAX's save, until it returns / Orbax": ("jax save_s", ["orbax save_s"], 0.5),
    "JAX's save, until it survives a crash / Orbax": ("jax complete_s", ["orbax complete_s"], 0.5),
    "JAX's resume / Orbax": ("jax resume_s", ["orbax resume_s"], 0.5),
    "extra device memory of an overlapped save, MiB": ("overlap extra_mib", [], 64),
    "extra device memory of a blocking save, MiB": ("blocking extra_mib", [], 64),
    "extra device memory of a resume, MiB": ("blocking resume_extra_mib", [], 64),
    "the longest step while slots are pinned / a usual step":
        ("overlap longest_first_step_s", ["overlap step_s"], None),
    "the longest of the first overlapped saves, s": ("overlap longest_first_save_s", [], None),
    "the longest of the first blocking saves, s": ("blocking longest_first_save_s", [], None),
    "delay of `loss.item()` after the forward pass during an overlapped copy, s":
        ("overlap item_delay_s", [], None),
    "the same after a forward pass that is shorter than the copy, s":
        ("overlap short_item_delay_s", [], None),
}  # fmt: skip

SIMULATED = (
    "**This run used a simulated GPU, or the CPU.** It only shows that the report's scripts work, "
    "so it has no figures."
)


@dataclass
class Outcome:
    name: str
    verdict: str = "not finished"
    seconds: float = 0
    detail: str = ""

    def row(self, is_part: bool) -> Sequence[str]:
        name = f"**{self.name}**" if is_part else self.name
        return name, self.verdict, f"{self.seconds:.0f} s", self.detail


def _table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [head, ["---"] * len(head), *rows]
    cells = ([" ".join(cell.replace("|", "/").split()) for cell in line] for line in lines)
    return "\n".join(f"| {' | '.join(line)} |" for line in cells)


@dataclass
class Report:
    path: Path
    is_simulated: bool
    facts: dict[str, str] = field(default_factory=dict)
    #: Each part is followed by its checks.
    parts: dict[str, list[Outcome]] = field(default_factory=dict)
    figures: dict[str, float] = field(default_factory=dict)
    _lock: threading.Lock = field(default_factory=threading.Lock)

    @property
    def verdict(self) -> str:
        return verdict_of([part for part, *_ in self.parts.values()])

    def _speed(self) -> Iterator[Sequence[str]]:
        for what, (name, references, target) in RATIOS.items():
            measured, verdict = "not measured", ""
            if all(one in self.figures for one in (name, *references)):
                reference = min((self.figures[one] for one in references), default=1)
                value = self.figures[name] / reference if reference > 0 else math.inf
                measured = f"{value:.3g}" if abs(value) < 1000 else f"{value:.0f}"
                if references:
                    measured += f" ({self.figures[name] * 1e3:.1f} ms / {reference * 1e3:.1f} ms)"
                if target is not None:
                    verdict = "met" if value <= target else "**miss**"
                if self.is_simulated:
                    measured, verdict = "simulated", ""
            yield what, measured, str(target or ""), verdict

    def write(self) -> str:
        with self._lock:
            checks = [one.row(one is part[0]) for part in self.parts.values() for one in part]
            figures = [
                (name, "simulated" if self.is_simulated else f"{value:.4g}")
                for name, value in self.figures.copy().items()
            ]
            blocks = [
                f"# tierkeep on a {'simulated ' * self.is_simulated}GPU: {self.verdict}",
                *[SIMULATED] * self.is_simulated,
                _table(["machine", ""], self.facts.items()),
                "## Checks",
                _table(["part or check", "verdict", "time", "detail"], checks),
                "## Speed",
                "Ratios are of medians from this run. A missed target does not fail the run.",
                _table(["what", "measured", "target", ""], self._speed()),
                "## All figures",
                _table(["tool and figure", "value"], figures),
            ]
            text = "\n\n".join(blocks) + "\n"
            (draft := self.path.with_suffix(".tmp")).write_text(text)
            draft.replace(self.path)
            return text


def verdict_of(outcomes: Sequence[Outcome]) -> str:
    verdicts = {one.verdict for one in outcomes}
    if worst := [one for one in ("FAILED", "not finished") if one in verdicts]:
        return worst[0]
    return "partly passed" if len(verdicts) > 1 else next(iter(verdicts), "skipped")
