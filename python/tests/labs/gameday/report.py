"""The report of a gameday: a table of its faults, and a picture of the training under them."""

from __future__ import annotations

import itertools
import json
import statistics
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

from matplotlib.figure import Figure

from gameday.day import Day

TIERS = {"ram": "RAM", "peer": "other nodes", "disk": "disk", "object": "bucket"}
COLOURS = {"peer": "#0072b2", "disk": "#009e73", "object": "#e69f00"}


@dataclass
class Strike:
    """One fault as it happened. Times are those of `time.monotonic`."""

    name: str
    begun: float
    detail: str = ""
    #: The fault was over, and a job that it killed had resumed.
    ended: float | None = None
    #: All tiers had a new step.
    safe: float | None = None


def usual_step_s(day: Day) -> float:
    pairs = itertools.pairwise(day.steps)
    return statistics.median([b - a for (a, _), (b, _) in pairs] or [0])


def goodput(day: Day) -> float:
    """The share of the time that the steps that count would have taken at the usual speed."""
    if len(day.steps) < 2:
        return 0
    (begun, first), (ended, last) = day.steps[0], day.steps[-1]
    return min(1, (last - first) * usual_step_s(day) / (ended - begun))


def compare(day: Day, folder: Path) -> str:
    """Checks `tierkeep report`. Unlike `goodput`, it counts all of a step that a link delayed."""
    (folder / "tierkeep-report.html").write_text(day.tierkeep_report("--html"))
    (folder / "tierkeep-report.txt").write_text(day.tierkeep_report())
    reported = json.loads(day.tierkeep_report("--json"))["goodput"]
    seconds = dict(day.step_seconds)
    for resume in day.resumes:  # The warm-up of a new process belongs to its restart.
        seconds[resume.step + 1] = min(seconds.get(resume.step + 1, 0), usual_step_s(day))
    trained = sum(seconds[step] for step in seconds if step <= day.step)
    counted = trained / (day.steps[-1][0] - day.resumes[0].at)
    text = f"Steps that count took {counted:.1%} of the time; `tierkeep report` has {reported:.1%}."
    assert abs(reported - counted) <= 0.01, text
    return text


def _row(day: Day, strike: Strike, zero: float) -> list[str]:
    start = [f"{strike.begun - zero:.0f}", strike.name, strike.detail]
    if strike.ended is None or strike.safe is None:
        return [*start, "", "", "", "**never**"]
    times = itertools.pairwise(at for at, _ in day.steps)
    pause = max(b - a for a, b in times if b > strike.begun and a < strike.safe)
    resumes = [resume for resume in day.resumes if strike.begun <= resume.at <= strike.safe]
    lost = sum(max(0, resume.before - resume.step) for resume in resumes)
    by_rank = dict(enumerate(resumes[-1].tiers)) if resumes else {}
    by_rank |= {f["rank"]: f["tier"] for f in day.fetched if strike.begun <= f["at"] <= strike.safe}
    tiers = Counter(TIERS[tier] for tier in by_rank.values())
    used = ", ".join(f"{tier} ({ranks})" for tier, ranks in tiers.items())
    stood = max(0, pause - usual_step_s(day))
    return [*start, f"{stood:.1f}", str(lost), used, f"{strike.safe - strike.ended:.1f}"]


def write(day: Day, strikes: list[Strike], title: str, verdict: str, folder: Path) -> str:
    """Writes `report.md` and `timeline.png`. Returns the text."""
    zero = day.resumes[0].at if day.resumes else 0
    counts = Counter(strike.name for strike in strikes)
    head = ["second", "fault", "", "training stood, s", "steps lost", "tier (ranks)"]
    rows = [[*head, "all tiers have a new step, s later"], ["---"] * 7]
    rows += [_row(day, strike, zero) for strike in strikes]
    lines = [
        f"# {title}",
        "",
        verdict,
        "",
        f"{len(strikes)} faults, {day.step} steps of {usual_step_s(day):.2f} s, "
        f"{max(0, len(day.resumes) - 1)} resumes, goodput at that speed {goodput(day):.0%}.",
        ", ".join(f"{name} {count}" for name, count in sorted(counts.items())) + ".",
        "",
        *(
            f"- Loss of {loss}: the status claimed step {claimed}, and the job resumed from {step}."
            for loss, claimed, step in day.claims
        ),
        "",
        "![The steps of the training and of each tier over time](timeline.png)",
        "",
        *(f"| {' | '.join(row)} |" for row in rows),
    ]
    text = "\n".join(lines) + "\n"
    (folder / "report.md").write_text(text)
    _draw(day, strikes, zero, title).savefig(folder / "timeline.png", dpi=110)
    return text


def _draw(day: Day, strikes: list[Strike], zero: float, title: str) -> Figure:
    names = sorted({strike.name for strike in strikes}, reverse=True)
    figure = Figure(figsize=(12, 8), layout="constrained")
    faults, steps, behind = figure.subplots(3, sharex=True, height_ratios=[3, 2, 2])
    figure.suptitle(f"{title}: {len(strikes)} faults, goodput {goodput(day):.0%}")
    last = day.steps[-1][0] if day.steps else zero
    for strike in strikes:
        row, ended = names.index(strike.name), strike.ended or last
        faults.barh(row, (strike.safe or last) - strike.begun, left=strike.begun - zero, fc="#ccc")
        faults.barh(row, max(1, ended - strike.begun), left=strike.begun - zero, fc="#d55e00")
    faults.set_yticks(range(len(names)), names)
    faults.set_title("red: the fault lasts; grey: until all tiers have a new step", loc="left")
    times = [at - zero for at, _ in day.steps]
    steps.step(times, [step for _, step in day.steps], where="post", color="black")
    steps.set_ylabel("step of the training")
    for level, history in reversed(day.history.items()):
        lags = [
            step - max((had for then, had in history if then <= at and had <= step), default=0)
            for at, step in day.steps
        ]
        behind.plot(times, lags, color=COLOURS[level], label=TIERS[level], linewidth=0.9)
    behind.set(ylabel="steps that a tier is behind", xlabel="seconds")
    behind.legend(ncols=3, loc="upper right")
    for axes in (faults, steps, behind):
        axes.grid(alpha=0.3)
    return figure
