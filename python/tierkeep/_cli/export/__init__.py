"""The parts of `tierkeep export` that need the libraries of a model."""
