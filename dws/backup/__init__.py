"""Backups of a cluster: their format, and how they are created and restored."""
