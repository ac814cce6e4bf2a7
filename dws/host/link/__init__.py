"""Requests to the agents of other hosts: the messages, the client, and key rotation."""
