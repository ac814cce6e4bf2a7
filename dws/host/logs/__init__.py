"""Collecting the recent log entries of a host, and reading those of all hosts."""
