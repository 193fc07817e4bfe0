"""Turns arguments and the environment into checked settings."""
