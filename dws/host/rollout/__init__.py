"""Applies a change of the shared settings to one host at a time."""
