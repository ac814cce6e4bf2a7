"""Cluster keys, signed tokens, and the CURVE authentication of ZeroMQ sockets."""
