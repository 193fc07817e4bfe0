"""Breaks a real training on purpose, from a seed: `make gameday` (docs/contributing/testing.md).

`faults` has what goes wrong, `day` the cluster and what must hold after each fault, `trainer` the
training, `gateway` the way to the bucket, and `report` the table and the picture. `soak` uses the
same cluster without faults.
"""
