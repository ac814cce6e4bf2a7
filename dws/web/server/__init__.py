"""A general HTTP/1.1 server on httptools and uvloop, shared by all gateways. Start with server.py."""
