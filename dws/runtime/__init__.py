"""Process support for all nodes: child processes, prefork workers, endpoints and DNS."""
