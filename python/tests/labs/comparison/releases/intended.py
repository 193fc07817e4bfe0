"""How this build differs from the last release on purpose.

A program whose result was right must keep working, so a break is never a reason.
"""

_EXITS = "a stopped job exits, and skips the hooks that end a training run"
_PRIVATE = "a copy is as private as its original"

#: By program: a line that the comparison prints, with `*` and `?` as wildcards, and
#: the reason for it. A pattern that matches no difference fails.
INTENDED: dict[str, dict[str, str]] = {
    "lightning": {"start 1: output: * -> ''": _EXITS},
    "transformers": {"start 1: output: * -> ''": _EXITS},
    "folder-trainer": {
        "start ?: permissions of the steps of */job: * -> -rw------- *": _PRIVATE,
        "start 2: file out/checkpoint-4: drwxrwxr-x -> drwx------": _PRIVATE,
    },
    "run-tiny": {"start 1: output: * -> ''": _EXITS},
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
}
