"""The public Python client, which `dws.connect` returns. Start with client.py."""
