"""How this build differs from the last release on purpose.

A program whose result was right must keep working, so a break is never a reason.
"""

_SIGTERM = "every way in saves and stops at SIGTERM"
_EXITS = "a stopped job exits, and skips the hooks that end a training run"
_LONGER = "a longer schedule applies from the first step after the resume"
_NAMED = "what a framework has named is deleted only as that framework would"

#: By program: a line that the comparison prints, with `*` and `?` as wildcards, and
#: the reason for it. A pattern that matches no difference fails.
INTENDED: dict[str, dict[str, str]] = {
    "accelerate": {
        "start 1: disk steps of ckpt/demo: 6 -> 6 7": _SIGTERM,
        "start 1: exit code: -15 -> 143": _SIGTERM,
        "start 1: ram steps of ckpt/demo: 6 -> none": _SIGTERM,
        "start 1: resume step of ckpt/demo: 6 -> 7": _SIGTERM,
        r"start 2: output: 'starts at step 6\n' -> 'starts at step 7\n'": _SIGTERM,
    },
    "lightning": {
        "start 1: disk steps of ckpt/demo: 3 6 -> 6 7": _SIGTERM,
        "start 1: resume step of ckpt/demo: 6 -> 7": _SIGTERM,
        "start 2: calls of Small.*: 11 -> 10": _SIGTERM,
        "start 2: order of calls: *": _SIGTERM,
        r"start 2: output: 'starts at step 6\n' -> 'starts at step 7\n'": _SIGTERM,
    },
    "transformers": {"start 1: output: * -> ''": _EXITS},
    "deepspeed": {"start 2: disk steps of ckpt/demo: 21 24 -> 3 6 9 12 15 18 21 24": _NAMED},
    "torch-checkpointing": {
        "start 2: disk steps of ckpt/demo: 21 24 -> 3 6 9 12 15 18 21 24": _NAMED
    },
    "orbax-bucket": {
        "start 2: disk steps of disk/job: 15 18 21 24 -> 12 15 18 21 24": (
            "a step stays until its successor is in the most durable tier"
        ),
    },
    "run-tiny": {
        "start 1: output: * -> ''": _EXITS,
        "start 3: file out/tierkeep-model-8/model.safetensors: *": _LONGER,
        "start 3: weights: *": _LONGER,
        "start ?: file out/tierkeep-model-?/training_args.bin: * -> none": (
            "the training arguments may hold a token"
        ),
    },
    "run-trainer": {
        "start 1: calls of callback.on_*": _EXITS,
        "start 1: order of calls: *": _EXITS,
        "start 1: output: * -> ''": _EXITS,
    },
    "run-lightning": {
        "start 1: calls of callback.on_*": _EXITS,
        "start 1: order of calls: *": _EXITS,
        "start ?: file *.ckpt: -rw-rw-r-- * -> -rw-rw-r-- *": "a file names its run",
    },
    "guide-failures": {
        "start ?: disk steps of ckpt/hang: 9 10 -> 1 10": "the default schedule is automatic",
    },
    "stopped-loop": {
        "start 2: disk steps of ckpt/demo: 90 100 -> 90 100 100": (
            "a second save of a step replaces the first"
        ),
    },
}
