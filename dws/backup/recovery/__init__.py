"""The recovery of a whole cluster from a backup, on an empty host."""
