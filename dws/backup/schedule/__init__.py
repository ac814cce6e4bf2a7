"""Scheduled backups: the changes that an operator makes, and the process that the leader starts."""
