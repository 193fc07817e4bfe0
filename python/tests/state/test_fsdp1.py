"""FSDP1 goes on with the ranks and the sharding that saved it. All else is refused by name."""

import json

import pytest
from processes import ended, start

pytestmark = pytest.mark.slow

JOB = """
    import json, sys
    import torch, torch.distributed as dist
    from torch.distributed.fsdp import FullyShardedDataParallel as FSDP, ShardingStrategy
    import tierkeep, tierkeep.torch

    dist.init_process_group("gloo")
    said = {}

    def job(strategy, by_name):
        torch.manual_seed(0)
        model = FSDP(
            torch.nn.Linear(8, 8), device_id=torch.device("cpu"), use_orig_params=by_name,
            sharding_strategy=ShardingStrategy[strategy],
        )
        optimizer = torch.optim.AdamW(model.parameters())
        plain = {"model": model, "optim": optimizer}
        state = tierkeep.torch.training_state(model, optimizer) if by_name else plain

        def step():
            loss = model(torch.ones(2, 8)).square().sum()
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            return loss.item()

        return state, step

    def resumed(run, strategy, by_name, **options):
        state, step = job(strategy, by_name)
        try:
            with tierkeep.Checkpointer(run, **options) as ckpt:
                ckpt.restore(state)
        except tierkeep.InvalidError as error:
            return str(error)
        finally:
            dist.barrier()
        return [step(), step()]

    for by_name in (False, True):
        run = f"{sys.argv[1]}-{by_name}"
        state, step = job("FULL_SHARD", by_name)
        with tierkeep.Checkpointer(run) as ckpt:
            ckpt.restore(state)
            step()
            ckpt.save(1, state)
        dist.barrier()
        # Ranks 0 and 1 of four, with pieces of the same size: HYBRID_SHARD on twice the nodes.
        more = {"rank": dist.get_rank(), "world_size": 4, "attempt_id": "a" * 32}
        said[by_name] = {
            "whole": [step(), step()],
            "same": resumed(run, "FULL_SHARD", by_name),
            "strategy": resumed(run, "NO_SHARD", by_name),
            "one saver": resumed(run, "FULL_SHARD", by_name, ranks=[0]),
            "more": resumed(run, "FULL_SHARD", by_name, **more),
        }
    print(json.dumps(said))
    dist.destroy_process_group()
"""


def test_fsdp1_resumes_correctly_or_is_refused_before_the_first_step(run):
    results = [ended(rank) for rank in start(2, JOB, run)]
    assert all(code == 0 for code, *_ in results), results
    for _, out, _ in results:
        for report in json.loads(out).values():
            assert report["same"] == report["whole"]
            assert (
                "another sharding strategy" in report["strategy"] and "FSDP1" in report["strategy"]
            )
            assert "FSDP1 gives each rank other moments" in report["one saver"]
            assert "saved on 2 ranks, and this job has 4, but FSDP1" in report["more"]
