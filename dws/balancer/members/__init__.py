"""Cluster membership: the state, health and load of each node, and the policies that choose a server."""
