"""Importing this works around two faults of torch 2.6 on CPUs: FSDP2 does not train, and the end of
a gloo group may deadlock.
"""

from importlib.metadata import version

if version("torch").startswith("2.6."):
    import torch
    from torch.distributed.fsdp._fully_shard import _fsdp_collectives

    torch.cpu.Stream.record_event = lambda _: torch.cpu.Event()
    torch.cpu.Stream.wait_event = lambda *_: None
    # Its gloo cannot average. For float16, FSDP2 sums and divides.
    factors = _fsdp_collectives._get_gradient_divide_factors
    _fsdp_collectives._get_gradient_divide_factors = lambda shards, replicas, _: factors(
        shards, replicas, torch.float16
    )

    destroy, groups = torch.distributed.destroy_process_group, []

    def destroy_and_keep(*arguments: object) -> None:
        """A group's destructor holds the GIL, and waits for threads that may need it."""
        groups.extend(torch.distributed.distributed_c10d._world.pg_map)
        destroy(*arguments)

    torch.distributed.destroy_process_group = destroy_and_keep
