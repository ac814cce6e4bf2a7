"""Comparisons of a default single host with the servers that users would otherwise pick."""
