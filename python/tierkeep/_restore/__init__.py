"""Matches a saved tree with a live state, and fills the state. Start with `_plan`."""
