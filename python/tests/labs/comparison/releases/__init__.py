"""Runs the last release's examples and guides on that release and on this build, and compares them.

If a script has a training loop, SIGTERM or SIGKILL stops its first start at a fixed step. A folder
takes the place of the bucket. After each start, these are compared:

- The exit code and standard output, without measured speeds. Standard error is not compared.
- The final weights, bit for bit.
- The user's files: names, permissions under umask 002, and content without times or random ids.
- How often and in which order the methods of the script's classes were called.
- The steps in RAM, on disk and in the bucket, their permissions, and the step to resume from.
  After a kill, only each tier's newest step is compared.

`scripts` has programs for behaviour that no example covers: a save after a stop signal, and all
hooks of the Trainer and of Lightning.

The release is compiled once, into `build/release-COMMIT/package`. To skip that, unpack its wheel
there. `build/observations` keeps the compared values and the standard error of each script.

To save time, each script runs in a fork of a process that has imported the frameworks. Because
`tierkeep run` can only launch a new process, it launches a placeholder that reports its environment
variables. The script then runs in a fork with those variables.
"""
