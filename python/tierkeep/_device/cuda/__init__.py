"""NVIDIA GPUs: pinned slots, copies that overlap with training, and tierkeep's own kernels."""
