"""Runs the last release's examples and guides on that release and on this build, and compares them.

`scripts` has programs for behaviour that no example covers: a save after a stop signal, and all
hooks of the Trainer and of Lightning.

The release is compiled once, into `build/release-COMMIT/package`. To skip that, unpack its wheel
there. `build/observations` keeps the compared values and the standard error of each script.

To save time, each script runs in a fork of a process that has imported the frameworks. Because
`tierkeep run` can only launch a new process, it launches a placeholder that reports its environment
variables. The script then runs in a fork with those variables.
"""
