"""The agent, which keeps the nodes of one host in line with the roster."""
