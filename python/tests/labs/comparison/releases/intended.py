"""How this build differs from each release on purpose.

A program whose result was right must keep working, so a break is never a reason.
"""

_AFTER_STOP = "a save after a stop is stored, but the job resumes from the stop's step"
_OWN_FILES = "under `tierkeep run`, a script sees only its own files and hook calls"
_EXPORTED = "a missing last model is exported from the run, and not written by the Trainer"
_SCHEDULE = "Orbax's handler follows an explicit `object_every`"
_UMASK = "steps follow the umask, so that a team can share a run"

#: By release and program: a line that the comparison prints, with `*` and `?` as wildcards, and
#: the reason for it. A pattern that matches no difference fails.
INTENDED: dict[str, dict[str, dict[str, str]]] = {
    "4e5b677e": {
        "stopped-loop": {"start 1: disk steps of ckpt/demo: 10 20 -> 20 100": _AFTER_STOP},
        "run-tiny": {
            "start ?: file out/tierkeep-model-*: none -> *": (
                "a script that writes no model gets its last one when it has ended"
            ),
        },
        "run-lightning": {
            "start 3: file */epoch=2-step=12.ckpt: -rw-rw-r-- * -> -rw-rw-r-- *": (
                "a finished job gets its own last checkpoint back, and does not write another"
            ),
        },
    },
    "e4a5f9e4": {
        "stopped-loop": {
            "start 1: resume step of ckpt/demo: 100 -> 20": _AFTER_STOP,
            "start 2: disk steps of ckpt/demo: 20 100 -> 90 100": _AFTER_STOP,
            r"start 2: output: 'trained 20 steps\n' -> 'trained 100 steps\n'": _AFTER_STOP,
            "start 2: weights: *": _AFTER_STOP,
        },
        "run-trainer": {
            "start ?: calls of Registering.save_model: 2 -> 1": _OWN_FILES,
            "start ?: file published/checkpoint-10* -> none": _OWN_FILES,
            "start 2: order of calls: *": _OWN_FILES,
            "start 3: order of calls: *": _OWN_FILES,
            r"start ?: output: 'registered a model\n' -> ''": _OWN_FILES,
        },
        "run-tiny": {
            "start ?: file out/tierkeep-model-?/config.json: * -> -rw-rw-r-- *": _EXPORTED,
            "start ?: file out/tierkeep-model-?/model.safetensors: * -> -rw-rw-r-- *": _EXPORTED,
        },
        "orbax-bucket": {
            "start 1: object steps of bucket/job: 15 -> 12": _SCHEDULE,
            "start 2: object steps of bucket/job: 15 18 21 24 -> 12 15 24": _SCHEDULE,
        },
        "folder-trainer": {
            "start ?: permissions of the steps of * -> -rw-rw-r-- drwxrwxr-x": _UMASK,
            "start 2: file out/checkpoint-4: drwx------ -> drwxrwxr-x": _UMASK,
        },
    },
}
