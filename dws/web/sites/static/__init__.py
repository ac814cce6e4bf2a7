"""Serving files, and the caches that make it fast. Start with pipeline.py."""
