"""Keeps the models that the framework considers the best, and Lightning's `last.ckpt`.

The framework writes each to a file of its own, which is lost with the node.

Invariants:
- A step of the run stands for each such file, from the first save after the file was written.
- Usually that step has the same weights. If not, it contains the file itself: one from before
  tierkeep was used, or from between two steps of the optimizer.
- Such a step has a tag for every file that counts then. Retention keeps the steps that the newest
  tags name (`config/retention.rs`), so a tier deletes a model only when it has the successor.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Collection, Mapping
from typing import Any

from tierkeep._base._facts import resumable
from tierkeep._base.settings._checks import setting
from tierkeep._base.settings._retention import Default
from tierkeep._job import carried_files
from tierkeep._job.checkpointer import Checkpointer
from tierkeep._job.parts import parts_of
from tierkeep._state._markers import BEST_FILES
from tierkeep.errors import TierkeepError

logger = logging.getLogger("tierkeep")

_TAG = "tierkeep.best:"

#: Files in a checkpoint enlarge its slot in RAM for the rest of the job.
_FILE_BYTES_MAX = 4 << 30


def _is_chosen_by_user(options: Mapping[str, Any]) -> bool:
    """Whether the user has set `keep_best`, which then applies in place of the default."""
    return any(setting(name, options.get(name), "") != "" for name in ("keep_best", "metric"))


def open_run(options: Mapping[str, Any], metric: str | None, mode: str) -> Checkpointer:
    """`Checkpointer(**options)`. By default it keeps the best step by `metric`, if there is one."""
    if metric is None or _is_chosen_by_user(options):
        return Checkpointer(**options)
    best: dict[str, Any] = {"keep_best": Default(1), "metric": metric, "mode": mode}
    ckpt = Checkpointer(**{**options, **best})
    parts_of(ckpt).restorer.facts.expects_metric = False
    return ckpt


class BestModels:
    """Which step stands for each of the framework's best models. A name identifies one model.

    Args:
        has_some: the job resumes, and the framework has a best model.
    """

    def __init__(self, ckpt: Checkpointer, has_some: bool) -> None:
        self._ckpt = ckpt
        self._too_large: set[str] = set()
        self.steps: dict[str, int] = {}
        # If a tier does not answer, the next save takes the files.
        with contextlib.suppress(TierkeepError):
            for info in resumable(ckpt.steps()) if has_some else ():
                own = f"{_TAG}{info.step}:"
                names = (tag.removeprefix(own) for tag in info.tags if tag.startswith(own))
                self.steps.update(dict.fromkeys(names, info.step))

    def save(
        self,
        step: int,
        state: dict[str, Any],
        metrics: Mapping[str, Any] | None,
        paths: Mapping[str, str],
        current: Collection[str],
    ) -> None:
        """Saves a step. `paths` has the file or folder of each best model, by name. `current` are
        the names of those with the weights of `state`.
        """
        if self._ckpt.rank > 0 or not paths:
            self._ckpt.save(step, state, metrics=metrics)
            return
        known = {name: at for name, at in self.steps.items() if name in paths}
        known.update(dict.fromkeys(current, step))
        others = paths.keys() - known.keys() - self._too_large
        files = {name: found for name in others if (found := _model_at(paths[name]))}
        known.update(dict.fromkeys(files, step))
        tags = [f"{_TAG}{at}:{name}" for name, at in known.items()] if current or files else []
        if not files:
            self._ckpt.save(step, state, metrics=metrics, tags=tags)
        elif not self._save_with(files, step, state, metrics=metrics, tags=tags):
            logger.log(
                logging.INFO if self._too_large else logging.WARNING,
                "the run has no room for the model in %s: copy it if this node may be lost",
                ", ".join(paths[name] for name in files),
            )
            self._too_large.update(files)
            self.save(step, state, metrics, paths, current)
            return
        self.steps = known

    def _save_with(
        self, files: dict[str, carried_files.Files], step: int, state: dict[str, Any], **meta: Any
    ) -> bool:
        if sum(len(data) for model in files.values() for _, data in model) > _FILE_BYTES_MAX:
            return False
        save = self._ckpt.save(step, {**state, BEST_FILES: files}, **meta)
        try:
            save.staged()
        except TierkeepError:
            return False
        return True

    def put_files_back(self, name: str, path: str) -> bool:
        """Writes a model to `path`, if its step contains the files themselves."""
        if (step := self.steps.get(name)) is None:
            return False
        found = parts_of(self._ckpt).session.handle.reader().choose_for(0, step, None)
        files = carried_files.saved(found, BEST_FILES, name)
        carried_files.write(path, files)
        return bool(files)


def _model_at(path: str) -> carried_files.Files:
    """A file, or a Trainer's folder without the optimizer."""
    return [file for file in carried_files.read(path, is_mapped=True) if file[0] != "optimizer.pt"]
