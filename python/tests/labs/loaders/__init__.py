"""Resumes the data loaders of real libraries under tierkeep: see docs/reference/loaders.md.

- `libraries.py` has the rows of the table, and `scenarios.py` has its columns.
- `job.py` is the training script, with and without tierkeep.
- `frameworks.py` has those for Lightning and Accelerate.
- `starts.py` runs a script in forked processes.
- `verdicts.py` compares what the jobs have read, and `report.py` formats the result.
"""
