"""The reverse proxy. Start with proxies.py, and then read relay.py."""
