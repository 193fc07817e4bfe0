"""`make kube`: runs a cluster with the chart installed, until Ctrl-C."""

import argparse
import contextlib
import signal
import sys

from lab import LabUnavailableError

from kube.cluster import cluster
from kube.jobs import Job
from kube.release import Release


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m kube", description=__doc__)
    parser.add_argument("--nodes", type=int, default=3, choices=range(2, 10))
    nodes = parser.parse_args().nodes
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    print(f"starting {nodes} nodes", flush=True)
    with contextlib.suppress(KeyboardInterrupt), cluster(nodes) as made:
        Release(made).install({})
        job = Job(made, "demo")
        job.start(made.nodes[:2])
        job.trains()
        print(
            "The chart is installed, and a job in team-a saves to /runs/demo. In another shell:\n"
            f"  export PATH={made.folder}/bin:$PATH\n"
            "  kubectl --namespace tierkeep exec daemonset/tierkeep -- tierkeep status --cluster\n"
            "  helm test tierkeep --namespace tierkeep\n"
            "Ctrl-C removes the cluster.",
            flush=True,
        )
        signal.pause()


try:
    main()
except LabUnavailableError as error:
    sys.exit(f"error: {error}")
