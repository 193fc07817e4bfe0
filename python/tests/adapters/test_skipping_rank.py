"""An outage lets one of two ranks skip saves, under frameworks that wait for each save."""

from __future__ import annotations

from pathlib import Path

import pytest
from adapter_jobs import lightning_io, orbax, torch_checkpointing
from outages import skipping
from processes import ended, start
from versions import needs

import tierkeep

pytestmark = pytest.mark.slow

DCP = """
    import contextlib, sys
    import torch
    import torch.distributed as dist
    import torch.distributed.checkpoint as dcp
    from tierkeep.torch import StorageWriter

    run, support = sys.argv[1:]
    sys.path.append(support)
    from outages import skipping

    dist.init_process_group("gloo")
    rank = dist.get_rank()

    def save(step):
        writer = StorageWriter(f"{run}/step-{step}", busy="skip", slots=4, timeout_s=30)
        dcp.save({f"of{rank}": torch.ones(2)}, storage_writer=writer)

    save(1)
    for step, fails in ((2, False), (3, True)):
        with skipping(fails=fails) if rank == 1 else contextlib.nullcontext():
            try:
                save(step)
            except dcp.CheckpointException as error:
                print({failed: str(cause) for failed, (cause, _) in error.failures.items()})
    save(4)
    dist.destroy_process_group()
"""


def test_dcp_save_fails_on_all_ranks_if_one_skips_it_or_fails(run: Path) -> None:
    support = Path(__file__).parents[1] / "support"
    for code, out, err in [ended(rank) for rank in start(2, DCP, run, support)]:
        assert code == 0, err
        assert [line[:3] for line in out.splitlines()] == ["{1:", "{1:"], out
        assert out.count("during an outage") == 2, out
    assert [info.step for info in tierkeep.steps(run) if info.complete] == [1, 4]


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    "job",
    [
        pytest.param(torch_checkpointing, marks=needs("torch", "2.11", "torch_checkpointing")),
        pytest.param(orbax, marks=pytest.mark.slow),
        pytest.param(lightning_io, marks=pytest.mark.slow),
    ],
)
def test_framework_that_cannot_report_a_skip_never_skips(run, caplog, job):
    with skipping():
        job(run, lambda step: None, busy="skip")
    assert tierkeep.latest_step(run) == 6
    assert caplog.text.count("busy has no effect") == 1
