"""Simulated processes, each of which runs a production state machine."""
