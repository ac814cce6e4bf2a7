"""Keeps a clone, a rolled-back cluster or a rehearsal from replacing the backups of the real cluster."""
