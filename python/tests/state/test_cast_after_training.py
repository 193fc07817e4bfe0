"""torch refuses to move or cast a sharded parameter or gradient that has a weak reference."""

import pytest
from processes import ended, start

SCRIPT = """
import sys, peft, torch, torch.distributed as dist, tierkeep
from torch.distributed.fsdp import fully_shard
dist.init_process_group("gloo")
mesh = dist.init_device_mesh("cpu", (1,))
for has_adapter in (False, True):
    model = torch.nn.Sequential(torch.nn.Linear(8, 8))
    if has_adapter:
        model = peft.get_peft_model(model, peft.LoraConfig(target_modules=["0"]))
    optimizer = torch.optim.Adam(fully_shard(model, mesh=mesh).parameters())
    state = {"model": model, "optim": optimizer}
    with tierkeep.Checkpointer(f"{sys.argv[1]}/{has_adapter}") as ckpt:
        ckpt.restore(state)
        for step in range(1, 6):
            optimizer.zero_grad()
            model(torch.ones(2, 8)).sum().backward()
            optimizer.step()
            ckpt.step(step, state)
        model.cpu()
    model.bfloat16()
dist.destroy_process_group()
"""


@pytest.mark.slow
@pytest.mark.usefixtures("default_schedule")
def test_sharded_model_can_be_moved_and_cast_after_its_training(run):
    [(code, _, errors)] = map(ended, start(1, SCRIPT, run))
    assert code == 0, errors
    assert errors.count("step 5 is stored for load and export") == 2
