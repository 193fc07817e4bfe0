"""Replaces advice for scripts with advice for the user of `tierkeep run`, who has no script.

Messages are rewritten here because many come from the core or from a node's agent, which do not
know how the job was started.
"""

from __future__ import annotations

import contextlib
import logging
import re
from collections.abc import Iterator

from tierkeep.errors import MismatchError, TierkeepError

_FLAG = "`tierkeep run --rollback-to {}`"
_COPY = r"`tierkeep restore RUN --step {} --attempt {} --to NEW`"
_EXCLUDE = r"restore\(exclude=(?:\[.*?\]|\.\.\.)\)"
_NEW_RUN = f"use another run path, or start over with {_FLAG.format(0)}"

#: Patterns with their replacements, which apply in this order.
_RULES = (
    # Going back
    (r"pass rollback_to='(.*)'", "use " + _FLAG.format(r"\1")),
    (
        r"call restore\(state, step=(\w+), attempt=(\d+), rollback=True\)(?: once)?",
        "copy it with " + _COPY.format(r"\1", r"\2") + ", and start the job with NEW",
    ),
    (r"attempt=(\d+) restores it anyway", _COPY.format("N", r"\1") + " copies it to a new run"),
    (r"call (?=restore\(state, step=\d+, rollback)", "use "),
    (r"restore\(state, step=(\d+), rollback=True\)", _FLAG.format(r"\1")),
    (r", or call restore\(state, step=N, rollback=True\) once with its step \(.*?\)", ""),
    (r"pass its path to trainer.train", "name it as resume_from_checkpoint"),
    # Starting over. A run that refuses to resume also refuses `--rollback-to`.
    (r", or pass fresh=True once", ""),
    (r"a rollback or fresh=True", "a rollback"),
    (r" accept_older=True does not start a run over: that needs fresh=True", ""),
    (r"Checkpointer\(\.\.\., fresh=True\)", _FLAG.format(0)),
    (r"fresh=True(?= \(in a bucket)", "`tierkeep rm`"),
    (r"restore\(accept_older=True\)(?= resumes)", "`tierkeep run --accept-older`"),
    (r": restore\(accept_older=True\) does", ""),
    (r"pass job=(\".*?\") or set TIERKEEP_JOB to that name", r"set TIERKEEP_JOB=\1"),
    # A state that has changed
    (r"settings that the script has changed since", "settings that you have changed"),
    (
        rf"(?=\(restore\(exclude=.*/param_groups/)\({_EXCLUDE} keeps the new values?\)",
        f"({_FLAG.format('STEP')} applies the optimizer's new settings from that step on, which "
        "may be the newest)",
    ),
    (rf" \({_EXCLUDE} [^()]*\)", ""),
    (rf"(?:, or pass|, or leave them out with) {_EXCLUDE}", ""),
    (rf"; {_EXCLUDE} (?:skips the object|leaves it out)", ""),
    (rf" {_EXCLUDE} keeps the script's values\.", ""),
    (rf"name the loader in {_EXCLUDE}|{_EXCLUDE} starts at its first row", _NEW_RUN),
    (r"\. exclude=\[.*?\] resumes with a new optimizer", ""),
    (r"\nrestore\(state, (?:strict|rename|cast|grow)=.*", ""),
    (r"restore\(strict=False\) left out", "the restore left out"),
    (r"\n?(?:Under the Trainer, pass these|With Lightning, pass) arguments .*", ""),
    # The last step
    (r"(?<=To keep the last step, ).*", "stop the job with one Ctrl-C or SIGTERM"),
)


def reworded(text: str) -> str:
    """`text` with remedies that need no script."""
    for pattern, replacement in _RULES:
        text = re.sub(pattern, replacement, text)
    return text


def reword_log() -> None:
    """Applies to the rest of this process, because the last warnings come at its exit."""
    logging.getLogger("tierkeep").addFilter(_reword_record)


def _reword_record(record: logging.LogRecord) -> bool:
    record.msg = reworded(record.getMessage())
    record.args = ()
    return True


@contextlib.contextmanager
def rewording_errors() -> Iterator[None]:
    """Rewrites the message and the notes of an error of tierkeep that leaves the block."""
    try:
        yield
    except TierkeepError as error:
        if len(error.args) == 1 and isinstance(error.args[0], str):
            text = reworded(error.args[0])
            if isinstance(error, MismatchError) and "run path" not in text:
                text += f"\nUndo the change to the job, {_NEW_RUN}"
            error.args = (text,)
        notes = getattr(error, "__notes__", [])
        notes[:] = filter(None, map(reworded, notes))
        raise
