"""The reverse proxy. Start with proxies.py, or with relay.py, which `dws serve proxy` uses too."""
