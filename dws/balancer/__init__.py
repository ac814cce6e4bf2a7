"""The balancer (metadata server): tracks page versions and replicas, picks servers and schedules repair.

The package does no I/O. Start with balancer.py, which dispatches each event to a component. Writes are
committed in requests/, server states are tracked in members/, and lost replicas are restored in replication/.
For step-by-step examples without code, see tests/balancer/transcripts/.
"""
