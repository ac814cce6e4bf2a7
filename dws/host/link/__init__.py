"""The port on which a host's agent answers other hosts: its messages, server and client."""
