"""What the fork server of the JAX jobs imports."""

import jax  # noqa: F401

import comparison.loop.script  # noqa: F401
