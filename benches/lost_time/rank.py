"""One rank of the job: restore, verify, and train until it is killed."""

from __future__ import annotations

import itertools
import time
from pathlib import Path

import torch
import torch.distributed as dist
from events import Events
from scenario import Scenario, Setting
from state import advance, copy_into, state_at
from tools import TOOLS


def train(
    scenario: Scenario, setting: Setting, folder: Path, events: Events, waits_for_saves: bool
) -> None:
    dist.init_process_group("gloo")
    expected = state_at(0, scenario.rank_mb)
    state = {name: torch.full_like(tensor, -1) for name, tensor in expected.items()}
    tool = TOOLS[setting.tool](folder, state, setting, scenario)
    tool.start_framework()

    events.record("started")
    dist.barrier()
    start, source = tool.restore()
    events.record("restored", start, source=source)

    dist.barrier()
    if start == 0:
        copy_into(state, expected)
    advance(expected, start)
    if not all(torch.equal(state[name], expected[name]) for name in expected):
        raise RuntimeError(f"wrong state after restoring step {start} from {source}")
    events.record("verified")

    for step in itertools.count(start + 1):
        dist.barrier()  # In place of the collectives of a step.
        end = time.monotonic() + scenario.step_s
        advance(state, step)
        if tool.is_due(step):
            tool.convert_state()
        time.sleep(max(0, end - time.monotonic()))
        events.record("trained", step)
        if tool.is_due(step):
            tool.save(step)
        events.record("continued", step)
        if waits_for_saves:
            tool.wait()
            events.record("written", step)
