"""A resume in a new process after a kill during a disk write / a plain copy."""

from __future__ import annotations

from argparse import Namespace
from typing import NamedTuple

from figures import print_ratio
from layouts import roomy_lab, start_rank


class Trial(NamedTuple):
    resume_s: float
    copy_s: float
    was_sealed: bool


def kill_and_resume(mib: int, during_write: bool) -> Trial:
    with roomy_lab(1, mib) as lab:
        folder = f"{lab.here}/disk/run"
        with start_rank(lab, mib) as killed:
            killed.call("open", folder, {})
            killed.call("save", 1, "disk")
            killed.call("update", 2)
            killed.call("save", 2, None if during_write else "disk")
            killed.call("wait_for_write")
        with start_rank(lab, 1) as reader:
            was_sealed = 2 in reader.call("sealed_steps", folder)
        with start_rank(lab, mib) as rank:
            copy_s = rank.call("copy")
            resume_s = rank.call("open", folder, {})
            rank.call("check_resumed", 2)
    return Trial(resume_s, copy_s, was_sealed)


def measure(args: Namespace) -> None:
    during, after = [], []
    for _ in range(args.rounds):
        during.append(kill_and_resume(args.resume_mib, during_write=True))
        after.append(kill_and_resume(args.resume_mib, during_write=False))
    copies = [trial.copy_s for trial in during + after]
    print_ratio("killed during the write", (trial.resume_s for trial in during), copies, 1.5)
    print_ratio("control: killed after it", (trial.resume_s for trial in after), copies)
    if any(trial.was_sealed for trial in during):
        print("  INVALID, a write ended before the kill: raise --resume-mib")
