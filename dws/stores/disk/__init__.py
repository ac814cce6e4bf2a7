"""Efficient use of a slow disk: control of the page cache, and syncs that run in parallel."""
