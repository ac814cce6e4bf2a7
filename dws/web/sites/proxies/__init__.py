"""The proxies of `dws proxy add`, which an HTTP process relays by itself. Start with table.py."""
