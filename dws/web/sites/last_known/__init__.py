"""Serving public sites from the last known state of a host, while no balancer answers."""
