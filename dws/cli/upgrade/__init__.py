"""`dws upgrade`: replacing the program of a host while it serves."""
