"""Changes of the addresses of hosts."""
