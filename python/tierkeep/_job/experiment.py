"""`Experiment`: what a trainer's callback compares with its checkpoint, beside the state."""

from __future__ import annotations

from typing import Any

from tierkeep._job import arguments, edits, inputs, own_output
from tierkeep._job.arguments import Arguments
from tierkeep._job.parts import HasParts, parts_of
from tierkeep._restore._request import Request
from tierkeep._state._script import Record
from tierkeep._tierkeep import Found


class Experiment:
    """The model, the data and the arguments of a trainer's first training run. A later one of the
    same trainer may have others, but each start of the script begins with the first.
    """

    def __init__(self, model: Any, given: Arguments, output_dir: str | None = None) -> None:
        self._of_model, self._output_dir = inputs.of_model(model), output_dir
        self._sampled = list(inputs.sampled(model))
        self._of_data: dict[str, list[str]] = {}
        self.arguments = given
        self.is_first = True
        self._limits: list[str] = []
        self._changed: list[edits.Change] = []
        self._may_have_later_stage = False

    def note_data(self, data: Any) -> None:
        """Describes the training data, unless it is described already."""
        self._of_data = self._of_data or {inputs.DATA: inputs.of_data(data)}

    def compare(
        self, job: HasParts, limit: object, how: Request, found: Found | None = None
    ) -> None:
        """Raises if the checkpoint is of another experiment (`inputs.check`). All ranks call this.

        Args:
            limit: the job's numbers of steps and epochs.
            how: the script's arguments for `restore`.
            found: the checkpoint, unless the job has restored it already.
        """
        restorer, record = parts_of(job).restorer, edits.record_of(job, found)
        saved = record.inputs if record else None
        if record and saved and self._is_own_output(job, record, saved.get(inputs.MODEL, [])):
            self._of_model = {kind: saved.get(kind, now) for kind, now in self._of_model.items()}
        of_model = dict(self._of_model)
        if how.expects_other_model:
            del of_model[inputs.MODEL]
        is_branch = restorer.parent is not None  # That is a new experiment.
        self._changed = [] if is_branch else inputs.check(job, record, of_model | self._of_data)
        if self.is_first and restorer.newest_step:
            self._changed += arguments.agreed_changes(job, saved, self.arguments)
        earlier = (saved or {}).get(edits.LIMITS)
        self._may_have_later_stage = edits.is_earlier_stage(earlier, str(limit))
        self._limits = edits.with_limit([*(earlier or ()), *self._limits], str(limit))
        described = self._of_model | self._of_data | arguments.stored(self.arguments)
        restorer.script.record_inputs(described | {edits.LIMITS: self._limits})

    def _is_own_output(self, job: HasParts, record: Record, began_with: list[str]) -> bool:
        source, *_, checksum = described = self._of_model[inputs.MODEL]
        if not began_with or not set(described).isdisjoint(began_with):
            return False
        folder, began = self._output_dir, record.named
        if folder and began and own_output.is_in_folder(source, folder, began.began_unix_ms):
            return True
        return own_output.is_a_step(job, self._sampled, checksum)

    def report(self, job: HasParts, step: int, *, is_finished: bool, is_beyond_limit: bool) -> None:
        """After `compare` and the restore. See `edits.report`."""
        self.is_first = False
        is_stage = is_beyond_limit and self._may_have_later_stage
        edits.report(job, step, self._changed, is_finished=is_finished and not is_stage)
