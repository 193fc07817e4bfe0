"""The checks that warn about a run."""
