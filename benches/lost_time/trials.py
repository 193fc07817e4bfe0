"""The two measurements: the cost of one save, and the time lost over a series of failures."""

from __future__ import annotations

import time
from statistics import median
from typing import Any

from events import Events
from job import Job

Result = dict[str, Any]
PARTS = {"stalls_s": "Stalls", "restores_s": "Restores", "repeated_s": "Repeated steps"}


def measure_save(job: Job) -> Result:
    steps = (2, 3, 4)  # The first save allocates buffers.
    events = job.start(waits_for_saves=True)
    job.wait_for(events, "written", steps[-1])
    trained, continued, written = map(events.times, ("trained", "continued", "written"))
    return {
        "stall_s": median(continued[step] - trained[step] for step in steps),
        "save_s": median(written[step] - trained[step] for step in steps),
    }


def measure_lost_time(job: Job) -> Result:
    failures = []
    before = job.start()
    for failure in job.scenario.failures():
        time.sleep(max(0, before.times("verified")[0] + failure.after_s - time.monotonic()))
        killed_at = time.monotonic()
        job.kill(failure.lost_ranks)
        time.sleep(max(0, killed_at + job.scenario.restart_s - time.monotonic()))
        after = job.start()
        cost = cost_of_failure(before, killed_at, after, job.scenario.step_s)
        failures.append({"lost_ranks": failure.lost_ranks, **cost})
        before = after
    sums = {key: sum(f[key] for f in failures) for key in (*PARTS, "start_up_s", "overrun_s")}
    return {"lost_s": sum(sums[key] for key in PARTS), **sums, "failures": failures}


def cost_of_failure(before: Events, killed_at: float, after: Events, step_s: float) -> Result:
    """Accounts for the time from the first step of one start to the restore of the next."""
    [first_step] = before.times("restored")
    [(resumed_step, restored_at)] = after.times("restored").items()
    began_at, restarted_at = before.times("verified")[0], after.times("started")[0]
    trained = {step: at for step, at in before.times("trained").items() if at < killed_at}
    returned = before.times("continued")
    continued = {step: min(returned.get(step, killed_at), killed_at) for step in trained}

    last_step = first_step + len(trained)
    stalls_s = sum(continued[step] - trained[step] for step in trained)
    unfinished_s = killed_at - continued.get(last_step, began_at)
    return {
        "last_step": last_step,
        "resumed_step": resumed_step,
        "sources": sorted({event["source"] for event in after.read("restored")}),
        "stalls_s": stalls_s,
        "restores_s": restored_at - restarted_at,
        "repeated_s": (last_step - resumed_step) * step_s + unfinished_s,
        "start_up_s": restarted_at - killed_at,
        "overrun_s": killed_at - began_at - stalls_s - unfinished_s - len(trained) * step_s,
    }
