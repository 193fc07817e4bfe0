"""Compares generated, interrupted jobs with the same script without tierkeep and interruptions.

`plan` turns a seed into a job, `starts` runs it, and `verdict` compares. The training scripts are
the `*_script` modules, and `probe` observes and interrupts them.
"""


def seeds(text: str) -> range:
    first, _, last = text.partition("-")
    return range(int(first), int(last or first) + 1)
