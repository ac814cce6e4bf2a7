"""Copies the files out of a stopped host's data directory, without a cluster and without writing to it."""
