"""The cluster as the source of a backup: what it had at one decision, and the content of that."""
