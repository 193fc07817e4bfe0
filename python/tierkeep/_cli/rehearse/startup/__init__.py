"""On `PYTHONPATH` in a rehearsal, because a script may write files before it imports tierkeep."""
