"""The I/O layer between a running balancer and its catalog on disk."""
