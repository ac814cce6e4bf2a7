"""The reverse proxy that gateways and `dws serve proxy` share. Start with relay.py."""
