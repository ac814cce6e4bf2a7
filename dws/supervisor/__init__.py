"""The supervisor behind `run_cluster.py`, which runs a whole cluster on one host."""
