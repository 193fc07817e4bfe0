"""The parts of the command `tierkeep` that are written in Python."""
