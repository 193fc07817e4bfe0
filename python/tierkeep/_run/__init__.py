"""The parts of a `Checkpointer`: how one rank opens a run, resumes it, saves and stops."""
