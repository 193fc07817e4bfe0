"""Helpers for tensors on accelerators: pinned memory, write detection, and transfers."""
