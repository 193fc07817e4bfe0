"""tierkeep under Hugging Face Accelerate: saves all that an `Accelerator` has prepared to a run.

    accelerator = Accelerator(dataloader_config=DataLoaderConfiguration(
        use_stateful_dataloader=True, use_seedable_sampler=True))
    model, optimizer, scheduler, loader = accelerator.prepare(...)
    with tierkeep.accelerate.Keeper(accelerator, "/ckpt/gpt", every=50) as keeper:
        found = keeper.restore()                        # None on a fresh run
        for step, batch in enumerate(loader, found.step + 1 if found else 1):
            ...
            keeper.step(step)                           # saves if due, and stops at a signal
            if step == total:
                keeper.save(step)                       # a restart resumes only from a save

`Keeper` replaces `accelerator.save_state` and `load_state`, and saves the same: models, optimizers,
schedulers, the gradient scaler, the objects of `register_for_checkpointing`, loaders, the random
numbers of each rank, and the count of gradient accumulation. Each rank copies its own state into
RAM once. Nothing is gathered or pickled, and no rank waits for another. (Only at the start do
they meet, in the store of the process group.)

Functions that a script has given to `register_save_state_pre_hook` write files, often an average of
the weights. `Keeper` calls them at each save with a temporary directory, and stores their files in
the checkpoint. `restore` gives these files to the functions of `register_load_state_pre_hook`. The
training waits while the files are written. With FSDP and DeepSpeed a hook may use their files, so
they save to that directory first, in `project_dir` if it is set. An object with `state_dict` in
`register_for_checkpointing` needs no files.
"""

from tierkeep._base.settings import _versions

with _versions.importing(__name__, "torch", "accelerate"):
    from tierkeep.accelerate._keeper import Keeper

__all__ = ["Keeper"]
