"""Runs a release's examples and guides on that release and on this build, and compares them."""
