"""The table and the picture."""

from __future__ import annotations

from html import escape
from statistics import mean

from scenario import Scenario, Setting
from tools import OUR_OPTIONS
from trials import PARTS, Result

RATIO_TARGETS = {"tierkeep, defaults": 0.4, "tierkeep, every=1": 0.33}
KINDS = ("A crash", "A lost node", "A lost cluster")
COLOURS = ("#e69f00", "#56b4e9", "#0072b2")

Results = dict[Setting, Result]


def best_of_each_tool(results: Results) -> Results:
    """Sorted by the time lost."""
    best: dict[str, Setting] = {}
    for setting in sorted(results, key=lambda setting: results[setting]["lost_s"]):
        best.setdefault(setting.tool, setting)
    return {setting: results[setting] for setting in best.values()}


def ratios(results: Results) -> dict[str, float]:
    """tierkeep's lost time, divided by that of the best other tool."""
    lost = {setting.tool: row["lost_s"] for setting, row in best_of_each_tool(results).items()}
    others = [lost[tool] for tool in lost if tool not in OUR_OPTIONS]
    return {tool: lost[tool] / min(others) for tool in lost if others and tool in OUR_OPTIONS}


def mean_cost(result: Result, kind: int) -> str:
    """`kind` is an index into `KINDS`."""
    failures = [f for f in result["failures"] if min(len(f["lost_ranks"]), 2) == kind]
    return f"{mean(f['restores_s'] + f['repeated_s'] for f in failures):.2f}" if failures else ""


def table(results: Results) -> str:
    best = best_of_each_tool(results)
    columns = {"lost_s": "Lost, s", **PARTS, "start_up_s": "(Start-up)", "overrun_s": "(Overrun)"}
    rows = [["Tool", *columns.values(), *KINDS]]
    rows.append(["---"] * len(rows[0]))
    for setting, result in results.items():
        name = f"**{setting}**" if setting in best else str(setting)
        cells = [f"{result[key]:.2f}" for key in columns]
        rows.append([name, *cells, *(mean_cost(result, kind) for kind in range(len(KINDS)))])
    lines = [*(f"| {' | '.join(row)} |" for row in rows), ""]
    for tool, ratio in ratios(results).items():
        line = f"{tool}: {ratio:.2f} x the best other tool"
        if (target := RATIO_TARGETS.get(tool)) is not None:
            line += f", which {'meets' if ratio <= target else 'misses'} {target}"
        lines.append(line)
    return "\n".join(lines)


def text(x: float, y: float, content: str, attributes: str = "") -> str:
    return f'<text x="{x:.1f}" y="{y}" {attributes}>{escape(content)}</text>'


def bar(x: float, y: float, width: float, colour: str) -> str:
    return f'<rect x="{x:.1f}" y="{y - 14}" width="{width:.1f}" height="18" fill="{colour}"/>'


def picture(scenario: Scenario, results: Results) -> str:
    """It has its own background, because a page's theme can differ from the browser's."""
    best = best_of_each_tool(results)
    left, width, height = 270, 800, 135 + 28 * len(best)
    scale = (width - left - 75) / max(result["lost_s"] for result in best.values())
    shapes = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" width="{width}"'
        ' font-family="sans-serif" font-size="13">',
        "<style>text{fill:#1f2328} .page{fill:#fff} @media (prefers-color-scheme:dark)"
        "{text{fill:#e6edf3} .page{fill:#0d1117}}</style>",
        f'<rect class="page" width="{width}" height="{height}" rx="6"/>',
        text(16, 28, "Time lost, apart from process start-up", 'font-size="16" font-weight="bold"'),
        text(16, 50, str(scenario)),
    ]
    for index, (label, colour) in enumerate(zip(PARTS.values(), COLOURS, strict=True)):
        shapes += [
            bar(left + 110 * index, 80, 18, colour),
            text(left + 110 * index + 24, 80, label),
        ]
    for index, (setting, result) in enumerate(best.items()):
        x, y = left, 112 + 28 * index
        shapes.append(text(left - 10, y, setting.tool, 'text-anchor="end"'))
        for key, colour in zip(PARTS, COLOURS, strict=True):
            shapes.append(bar(x, y, result[key] * scale, colour))
            x += result[key] * scale
        shapes.append(text(x + 8, y, f"{result['lost_s']:.1f} s"))
    note = "Nodes are namespaces, and steps are sleeps. Other tools are at the best interval tried."
    return "\n".join([*shapes, text(16, height - 16, note), "</svg>\n"])
