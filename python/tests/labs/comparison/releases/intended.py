"""How this build differs from each release on purpose.

A program whose result was right must keep working, so a break is never a reason.
"""

#: By release and program: a line that the comparison prints, with `*` and `?` as wildcards, and
#: the reason for it. A pattern that matches no difference fails.
INTENDED: dict[str, dict[str, dict[str, str]]] = {
    "4e5b677e": {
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
    "e4a5f9e4": {},
}
