"""Stores the model that a trainer ends with, if hooks have changed it since the last step.

Weight averaging does that. `load` and `export` then get this model, but a start resumes from the
last step, so that it can run the hooks again or train further. The final model therefore is saved
as the next step, and marked like a step that a loop has left (`_run/_left_step.py`).

A start that has trained no step never replaces a final model, because a hook may need state that no
checkpoint has.
"""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Iterator
from typing import Any

import torch

from tierkeep._base._facts import FINAL_MODEL
from tierkeep._job.parts import HasParts, parts_of
from tierkeep.errors import InvalidError

logger = logging.getLogger("tierkeep")


class FinalModel:
    """One rank's part."""

    def __init__(self, job: HasParts, model: Any) -> None:
        self._job, self._model = job, model
        self._step: int | None = None
        self._sums: dict[str, Any] = {}

    def note(self, step: int) -> None:
        """The live model is that of `step`, which may be the last one."""
        if step != self._step:
            self._step, self._sums = step, _sums(self._model)

    def store(self, state: Any) -> None:
        """All ranks call this after the last hook."""
        session, restorer, *_, closer = parts_of(self._job)
        if self._step is None:
            return
        sums = _sums(self._model)
        is_freed = not any(
            _local(one).numel() for one in self._model.parameters() if _has_data(one)
        )
        # The last step has the adapters that a hook has merged, and `export --merge` merges them.
        is_merged = any(".lora_" in name for name in self._sums.keys() - sums.keys())
        own = sums != self._sums, is_freed or is_merged
        reports = session.decide(lambda: own, lambda reports: [*zip(*reports, strict=True)])
        has_changed, is_freed = map(any, reports)
        # A later stage of the script may have gone further.
        if is_freed or self._step != restorer.newest_step:
            return
        digest = hashlib.sha256(ascii(sums).encode()).hexdigest()[:8]
        tag = f"{FINAL_MODEL}:{session.world_size}:{digest}"
        has_trained = restorer.saves.resumed_step != self._step
        if not has_trained and session.decide(None, lambda _: self._is_stored(tag)):
            return
        if not has_changed:
            return
        try:
            closer.save_for_readers(self._step + 1, self._step, state, None, [FINAL_MODEL, tag])
        except (InvalidError, RuntimeError) as error:
            logger.warning(
                "hooks have changed the model after step %d, but the run has only the model from "
                "before them, so save it from the script: %s",
                *(self._step, error),
            )

    def _is_stored(self, tag: str) -> bool:
        """Whether the run has a final model. Warns if it is not the live one, which has `tag`."""
        session = parts_of(self._job).session
        reader = session.reader()
        if (step := reader.latest_step(to_read=True)) in (None, self._step):
            return False
        rows = (row for row in reader.steps() if row["step"] == step and row["in_lineage"])
        tags = [one for row in rows for one in row["tags"]]
        is_comparable = any(one.startswith(tag.rpartition(":")[0] + ":") for one in tags)
        if is_comparable and tag not in tags and session.is_first:
            logger.warning(
                "this start has trained no step, and ends with another model than the run's final "
                "one. load and export still get that one, which is step %d. If you want the new "
                "model, save it from the script",
                step,
            )
        return FINAL_MODEL in tags


def _sums(model: Any) -> dict[str, Any]:
    """Checksums that are computed where the tensors are, and are the same on any device."""
    sums = {}
    for name, tensor in _tensors(model):
        local, total = _local(tensor), None
        if type(local) is torch.Tensor and _has_data(local) and local.layout == torch.strided:
            data = local.reshape(-1).contiguous().view(torch.uint8)
            is_aligned = data.numel() % 8 == data.storage_offset() % 8 == 0
            total = (data.view(torch.int64) if is_aligned else data).sum()
        sums[name] = local.dtype, local.shape, total
    settings = (vars(layer).get("generation_config") for layer in model.modules())
    return {
        "": [repr(one) for one in settings if hasattr(one, "to_json_string")],
        **{name: (*form, total is None or int(total)) for name, (*form, total) in sums.items()},
    }


def _tensors(model: Any) -> Iterator[tuple[str, Any]]:
    """Those of `state_dict`, which may run the script's code or a collective."""
    yield from model.named_parameters()
    for path, layer in model.named_modules():
        left_out = vars(layer)["_non_persistent_buffers_set"]
        for name, buffer in layer.named_buffers(recurse=False):
            if name not in left_out:
                yield f"{path}.{name}", buffer


def _local(tensor: Any) -> Any:
    if torch.nn.parameter.is_lazy(tensor):
        return torch.empty(0)
    return tensor.detach().to_local() if hasattr(tensor, "to_local") else tensor.detach()


def _has_data(tensor: Any) -> bool:
    local = _local(tensor)
    if type(local) is not torch.Tensor or local.layout != torch.strided:
        return True
    return not (local.is_meta or local.is_quantized) and local.untyped_storage().nbytes() > 0
