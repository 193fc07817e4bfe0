"""Resumes real objects with tierkeep and with torch.load, and prints how they compare."""

import argparse
import sys

from zoo import run
from zoo.verdicts import FAILURES, report

parser = argparse.ArgumentParser(prog="python -m zoo", description=__doc__)
parser.add_argument("patterns", nargs="*", default=["*"], help="such as 'timm/*' or '*shampoo*'")
results = run(parser.parse_args().patterns)
print(report(results))
sys.exit(any(result.verdict in FAILURES for result in results))
