"""The bucket requests of a small save, at several rates of saves."""

from __future__ import annotations

import time

from figures import verdict
from layouts import LAYOUTS, start_job
from limits import start_store

#: The pause between saves, their number, and the tier that each one waits for.
RATES = {
    "every 2 s": (2.0, 5, "object"),
    "as fast as the bucket": (0.0, 50, "object"),
    "faster than the bucket": (0.0, 300, None),
}
#: After these saves, each further one deletes a step.
FIRST_SAVES = 5
#: The time for the deletions that follow a save.
SETTLE_S = 1.5


def measure() -> None:
    with start_job(LAYOUTS["one-rank"], 1) as job, start_store(job.lab) as store:
        for name, (interval_s, saves, level) in RATES.items():
            with job.new_run("s3://bucket"):
                steps = range(1, FIRST_SAVES + saves + 1)
                job.train(steps[:FIRST_SAVES], 0, "object")
                time.sleep(SETTLE_S)
                store.call("take_requests")
                job.train(steps[FIRST_SAVES:], interval_s, level)
                time.sleep(SETTLE_S)
                kinds = store.call("take_requests")
                uploads = job.steps_in("object") - FIRST_SAVES
            each = sum(kinds.values()) / uploads
            print(f"  {name:<32}{each:9.1f}  {verdict(each, 40)}")
            counts = ", ".join(f"{n / uploads:.1f} {kind}" for kind, n in sorted(kinds.items()))
            print(f"    {counts}; {uploads} of {saves} saves were uploaded")
