"""Compares generated, interrupted jobs with the same script without tierkeep and interruptions.

`plan` turns a seed into a job, `starts` runs it, and `verdict` compares. The training scripts are
the `*_script` modules, and `probe` observes and interrupts them.

A seed picks the trainer, its way to use tierkeep, the options and the interruptions. Seeds above
300 add plain loops, callbacks that pause training, saving code with side effects, and state that a
framework's own resume loses. Each job is a single forked CPU process.
"""

#: Warnings that are right if a rank, an agent or the disk is a few seconds late.
WHEN_SLOW = (
    r"waits for the other \d+ ranks",
    "waiting for this node's agent to hand over",
    r"the restore waits for (rank \d+|an answer from)",
    r"waits for ranks? .*, not started yet",
    "waits for a free RAM buffer, because .* does not answer",
    "to store its metrics and tags: that continues",
)


def seeds(text: str) -> range:
    first, _, last = text.partition("-")
    return range(int(first), int(last or first) + 1)
