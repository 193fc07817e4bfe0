"""Megatron-core's sharded layers and objects, saved on some ranks and loaded on others."""

import sys

import pytest
from rank_job import job

import tierkeep


@pytest.mark.parametrize(("savers", "loaders"), [(2, 2), (2, 1), (1, 2)])
def test_tensor_parallel_layers_load_on_any_number_of_ranks(run, savers, loaders):
    job(__file__, run, "save", world=savers)
    assert tierkeep.latest_step(run) == 20
    job(__file__, run, "load", world=loaders)


def rank_main(run, action):
    import torch

    vars(torch.jit).setdefault("script", lambda function: function)  # torch 2.16 has none.
    from megatron.core import ModelParallelConfig, parallel_state, tensor_parallel
    from megatron.core.dist_checkpointing import LocalNonpersistentObject, ShardedObject
    from megatron.core.transformer.mlp import apply_swiglu_sharded_factory

    import tierkeep.megatron

    torch.distributed.init_process_group("gloo")
    rank, world = torch.distributed.get_rank(), torch.distributed.get_world_size()
    parallel_state.initialize_model_parallel(tensor_model_parallel_size=world)
    config = ModelParallelConfig(use_cpu_initialization=True, tensor_model_parallel_size=world)
    groups = {"dp_cp_group": parallel_state.get_data_parallel_group(with_context_parallel=True)}

    def layers(seed):
        torch.manual_seed(seed)
        how = {"config": config, "init_method": torch.nn.init.normal_, "bias": False}
        up = tensor_parallel.ColumnParallelLinear(4, 8, stride=2, **how)
        down = tensor_parallel.RowParallelLinear(
            4, 6, input_is_parallel=True, skip_bias_add=False, **how
        )
        return {"up": up, "down": down}

    def state(model, seen):
        parts = {
            n: layer.sharded_state_dict(f"{n}.", metadata=groups) for n, layer in model.items()
        }
        parts["up"]["up.weight"] = apply_swiglu_sharded_factory(parts["up"]["up.weight"], ())
        data = ShardedObject("data", {"seen": seen}, (1,), (0,), replica_id=rank)
        return {"model": parts, "data": data, "here": LocalNonpersistentObject(action)}

    if action == "save":
        for step in (10, 20):
            full = {**state(layers(step), 8 * step), "iteration": step}
            tierkeep.megatron.save(full, f"{run}/iter_{step:07}", level="ram")
    else:
        path = f"{run}/iter_{tierkeep.latest_step(run):07}"
        assert tierkeep.megatron.load({}, path) == {"iteration": 20}
        loaded = tierkeep.megatron.load(state(layers(0), 0), path)
        for name, layer in layers(20).items():
            assert torch.equal(loaded["model"][name][f"{name}.weight"], layer.weight)
        assert (loaded["iteration"], loaded["data"], loaded["here"]) == (20, {"seen": 160}, "load")
    torch.distributed.barrier()
    torch.distributed.destroy_process_group()


if __name__ == "__main__":
    rank_main(*sys.argv[1:])
