"""The code that `tierkeep.accelerate` and `tierkeep.transformers` share, because the
Trainer runs on Accelerate.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from accelerate import PartialState
from accelerate.utils import gather_object
from torch.distributed.tensor import DTensor

from tierkeep._base._facts import Restored
from tierkeep._job.carried_files import Files
from tierkeep._job.checkpointer import Checkpointer
from tierkeep._job.job import Job
from tierkeep._restore._request import Request, patterns
from tierkeep._state import _markers
from tierkeep._state._paths import Exclude
from tierkeep._state._script import split_record
from tierkeep._state._types import is_a
from tierkeep._state.torch import _reach, _trained
from tierkeep._state.torch._modules import is_partitioned
from tierkeep._tierkeep import Found
from tierkeep.errors import InvalidError, TierkeepError
from tierkeep.torch import OptimizerState
from tierkeep.torch._training import unwrapped

if TYPE_CHECKING:
    from tierkeep.deepspeed._hosted import HostedEngine

State = dict[str, Any]

#: The key of trained parameters that are in no model, such as those of a loss.
_LOOSE = "optimizer_params"

#: Distributed types that are not supported, with the reason that the error gives.
_REFUSED = {
    "MEGATRON_LM": "Megatron-LM keeps its state itself",
    "XLA": "torch_xla tensors are not supported",
}


def check(accelerator: Any) -> None:
    """Refuses trainings that tierkeep would save wrongly, or only after gathering the state.

    Raises:
        InvalidError: the state is not in the model's own parameters.
    """
    kind = accelerator.distributed_type.name
    if kind in _REFUSED:
        raise _refusal(_REFUSED[kind])
    if kind == "FSDP" and not accelerator.is_fsdp2:
        raise _refusal("FSDP1 flattens parameters, unless you set fsdp_version=2")


def _refusal(why: str) -> InvalidError:
    return InvalidError(
        f"tierkeep cannot save this job: {why}. To protect the framework's own checkpoints, "
        "use `tierkeep run RUN --folder OUTPUT_DIR -- COMMAND`"
    )


def _is_engine(model: Any) -> bool:
    return is_a(model, "deepspeed", "DeepSpeedEngine")


def _hosted(ckpt: Checkpointer, engine: Any, index: int) -> HostedEngine:
    from tierkeep.deepspeed._hosted import HostedEngine, unsupported  # It imports DeepSpeed.

    if feature := unsupported(engine):
        raise _refusal(f"DeepSpeed's {feature} is not supported")
    if len(ckpt.settings["savers"]) < ckpt.world_size:
        raise InvalidError("DeepSpeed divides the optimizer among all ranks: leave out ranks=")
    return HostedEngine(engine, numbered("", index))


def named(
    models: Sequence[Any], optimizers: Sequence[Any], trained: dict[int, State] | None
) -> State:
    """Models and optimizers under the names that Accelerate gives its files: `model`, `model_1`.

    `trained`: None saves whole models. Otherwise it remembers what is trained of each model,
    because the base must be hashed before the training begins.
    """
    inner = [unwrapped(model.module if _is_engine(model) else model) for model in models]
    state: State = {numbered("model", index): model for index, model in enumerate(inner)}
    # An optimizer may step several models, so the parameters of all models share one namespace.
    known = inner[0] if len(inner) == 1 else torch.nn.ModuleDict(state)
    for name, model in list(state.items()):
        if trained is not None:
            if id(model) not in trained:
                trained[id(model)] = _trained.split(name, model)
            state.update(trained[id(model)])
        elif is_partitioned(model):  # Its own `state_dict` has empty tensors.
            state[name] = _trained.Trained(model, saves_all=True)
    ours = {id(param) for param in known.parameters()}
    for index, optimizer in enumerate(optimizers):
        params = [param for group in optimizer.param_groups for param in group["params"]]
        # Parameters that are in no model have no name. Then save by number, as torch does.
        if loose := [param for param in params if id(param) not in ours]:
            state.setdefault(_LOOSE, []).extend(loose)
        state[numbered("optimizer", index)] = (
            optimizer if loose else OptimizerState(known, optimizer)
        )
    return state


def numbered(name: str, index: int) -> str:
    """`model`, `model_1`, `model_2`."""
    return f"{name}_{index}" if index else name


def own(optimizer: Any) -> Any:
    """torch's optimizer inside Accelerate's wrapper."""
    inside = getattr(optimizer, "optimizer", None)
    return own(inside) if isinstance(inside, torch.optim.Optimizer) else optimizer


class RankState:
    """The state that a rank restores, and the part of it that the rank saves.

    With DistributedDataParallel, all ranks have the same model and optimizer. The first rank saves
    them, as in Accelerate, and all ranks read them from its shard. If they are sharded (DTensors),
    each rank saves its own part. So it does with the optimizer of DeepSpeed.

    Args:
        big: models and optimizers.
        rest: the state that each rank has for itself.
        internal: the keys of `rest` that are the adapter's bookkeeping.
        engines: those of DeepSpeed in `rest`.
    """

    def __init__(
        self,
        ckpt: Checkpointer,
        job: Job,
        big: State,
        rest: State,
        internal: Sequence[str] = (),
        engines: Sequence[HostedEngine] = (),
    ) -> None:
        self.ckpt, self.job = ckpt, job
        self.big = big
        self.rest = rest
        self._engines = engines
        # `init_from` fills only `saved`. So with it, `saved` needs the models on all ranks.
        apart = ckpt.rank > 0 and job.facts.init_from is None and not _is_sharded(big)
        self.saved = rest if apart else {**big, **rest}
        self._apart, self._internal = apart, internal

    def add(self, key: str, model: Any) -> None:
        """Adds a model that is replicated or sharded as the others are."""
        self.big[key] = model
        if not self._apart:
            self.saved[key] = model

    def fill(
        self, found: Found | None, request: Request, skipped: Sequence[str] = ()
    ) -> Restored | None:
        """Restores `found`, the checkpoint that all ranks have agreed on. The adapter itself reads
        the `skipped` paths.
        """
        exclude = (*patterns(request.exclude), *(() if found else skipped))
        skipped = [*skipped, *(engine.key for engine in self._engines)]
        if found and _LOOSE in self.big and _markers.at(self.first(found).tree, _LOOSE) is None:
            skipped.append(_LOOSE)  # Earlier releases did not save them.
        schedulers = [getattr(part, "scheduler", part) for part in self.saved.values()]
        exclude = (*exclude, *(skipped if found else ()))
        request = request._replace(exclude=exclude)
        shared = (lambda own: (self.first(own), self.big)) if self._apart else None

        def plan_engines() -> Callable[[], None]:
            how = self.job, self.ckpt.settings["threads"], found, Exclude(exclude), schedulers
            return functools.partial(load_engines, [one.plan(*how) for one in self._engines])

        def load_engines(loads: list[Callable[[], None]]) -> None:
            for engine, load in zip(self._engines, loads, strict=True):
                load()
                if request.apply_changes is not False:
                    engine.reset_settings(self.saved)

        internal = [*self._internal, *skipped]
        return self.job.fill(
            found, self.saved, request, shared=shared, internal=internal, plan_rest=plan_engines
        )

    def first(self, found: Found) -> Found:
        """See `first_shard`."""
        return first_shard(self.job, found)


def of_prepared(
    ckpt: Checkpointer,
    job: Job,
    models: Sequence[Any],
    optimizers: Sequence[Any],
    trained: dict[int, State] | None,
    rest: State,
    internal: Sequence[str],
) -> RankState:
    """The state of what Accelerate has prepared. Makes the optimizers wait for its copies."""
    engines = [_hosted(ckpt, one, index) for index, one in enumerate(models) if _is_engine(one)]
    optimizers = [] if engines else list(map(own, optimizers))
    for engine in engines:
        rest = {**rest, **engine.entries()}
    ckpt.guard(*optimizers, *(engine.optimizer for engine in engines if engine.optimizer))
    return RankState(ckpt, job, named(models, optimizers, trained), rest, internal, engines)


def first_shard(job: Job, found: Found) -> Found:
    """The first rank's shard of the same checkpoint."""
    first = min([found.rank, *found.other_ranks])
    if found.rank == first:
        return found
    # Read the manifest of one rank instead of all. If this node does not have it, because each
    # node has its own directory, ask all ranks.
    with contextlib.suppress(TierkeepError):
        return job.reader(found).choose_for(first, found.step, found.attempt)
    return next(shard for shard in found.others() if shard.rank == first)


def has_more_than_native(found: Found) -> bool:
    """Whether `found` has parts of the training that the framework's own checkpoints lack."""
    tree, record = split_record(found.tree)
    changes = (record.trainable if record else None) or {}
    parts = [_markers.at(tree, _LOOSE), *(_markers.at(tree, "optimizer", k) for k in _reach.KEYS)]
    return any(parts) or "switched" in changes or "groups" in changes


def share_of_files(folder: Path, is_wanted: Callable[[str], bool]) -> Files:
    """This rank's share of the files that all ranks have finished writing to `folder`. The first
    rank takes all that it sees, and the others what only their node has. All ranks must call it.
    """
    listing = []
    for path in sorted(folder.rglob("*")):
        name = str(path.relative_to(folder))
        if path.is_file() and is_wanted(name):
            listing.append((name, path.stat().st_mtime_ns))
    processes = PartialState()
    of_first = set(gather_object(listing if processes.is_main_process else []))
    files: Files = []
    for name, written_at in listing:
        if processes.is_main_process or (name, written_at) not in of_first:
            files.append((name, np.fromfile(folder / name, dtype=np.uint8)))
    processes.wait_for_everyone()  # The caller may delete the folder.
    return files


def _is_sharded(state: State) -> bool:
    parts = (part.model if isinstance(part, _trained.Trained) else part for part in state.values())
    models = (part for part in parts if isinstance(part, torch.nn.Module))
    return any(
        is_partitioned(model) or any(isinstance(param, DTensor) for param in model.parameters())
        for model in models
    )
