"""A balancer's catalog on disk."""
