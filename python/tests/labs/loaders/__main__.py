"""Resumes the loaders of real libraries under tierkeep, and prints a table of the results."""

import argparse
import os
import sys
import tempfile
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

from loaders import report
from loaders.scenarios import SCENARIOS
from loaders.verdicts import FAILURES

#: No library may use the network, a GPU or more than one thread.
ENVIRONMENT = {
    "NO_ALBUMENTATIONS_UPDATE": "1",
    "HF_HUB_OFFLINE": "1",
    "HF_DATASETS_OFFLINE": "1",
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "HF_DATASETS_DISABLE_PROGRESS_BARS": "1",
    "LITDATA_DISABLE_VERSION_CHECK": "1",
    "GLOO_SOCKET_IFNAME": "lo",
    "CUDA_VISIBLE_DEVICES": "",
    "JAX_PLATFORMS": "cpu",
    "OMP_NUM_THREADS": "1",
    "OPENBLAS_NUM_THREADS": "1",
}

parser = argparse.ArgumentParser(prog="python -m loaders", description=__doc__)
parser.add_argument("rows", nargs="*", default=["*"], help="such as litdata or 'datasets-*'")
parser.add_argument(
    "-c", "--columns", nargs="+", default=["*"], help=", ".join(one.name for one in SCENARIOS)
)
parser.add_argument("-j", "--jobs", type=int, default=4, help="how many rows run at a time")
parser.add_argument("-v", "--verbose", action="store_true", help="all cells, with tracebacks")
parser.add_argument("--own", action="store_true", help="run own resumes for exact cells too")
parser.add_argument("--write", action="store_true", help="put the table into the manual")


def selected(choices: list[Any], patterns: list[str]) -> list[Any]:
    names = [one.name for one in choices]
    for pattern in patterns:
        if not any(fnmatchcase(name, pattern) for name in names):
            parser.error(f"{pattern} matches none of {', '.join(names)}")
    return [one for one in choices if any(fnmatchcase(one.name, each) for each in patterns)]


def main(options: argparse.Namespace, caches: str) -> bool:
    """Returns whether a cell has failed."""
    if options.write and (options.rows, options.columns) != (["*"], ["*"]):
        parser.error("--write needs all rows and columns")
    scenarios = selected(SCENARIOS, options.columns)
    os.environ.update(ENVIRONMENT, HF_HOME=caches, LITDATA_CACHE_DIR=caches)
    sys.path.append(str(Path(sys.prefix, "loaders")))
    # Each of Grain's workers would take seconds to import JAX, which it does not need.
    Path(caches, "jax.py").write_text("raise ModuleNotFoundError('JAX is hidden', name='jax')")
    sys.path.insert(0, caches)
    # The libraries read the environment when they are imported.
    from loaders import starts
    from loaders.libraries import LIBRARIES

    libraries = selected(LIBRARIES, options.rows)
    cells = starts.run(libraries, scenarios, jobs=options.jobs, always_own=options.own)
    summary = report.summary({one.name: one.title for one in libraries}, scenarios, cells)
    failed = sum(cell.verdict in FAILURES for cell in cells)
    print(report.details(cells, is_verbose=options.verbose), summary, sep="\n\n")
    print(f"\n{failed} of {len(cells)} cells have failed")
    if options.write:
        report.PAGE.write_text(report.GENERATED.sub(summary, report.PAGE.read_text()))
    return failed > 0


with tempfile.TemporaryDirectory(prefix="tierkeep-loaders-") as folder:
    sys.exit(main(parser.parse_args(), folder))
