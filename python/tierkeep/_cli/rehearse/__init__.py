"""`tierkeep rehearse`: tests whether a training script resumes exactly.

In the command's process, `command` starts the script several times (`start`) and compares their
reports (`verdict`, `noise`). In the script's processes, `hooks` and `hosts` redirect every run to a
scratch run (`scratch`), and report checksums of the state and of the script's variables (`digest`,
`source`). `startup` protects the script's other files.

# Invariants

- Without the variable `scratch.PLAN`, a script imports nothing from here.
- Only the saved states decide whether a script passes. Its variables explain a difference, or
  give a hint.
- No real run is opened for writing, and nothing is published.
- The first start stores no step after its checkpoint, so all others resume from that one.
"""
