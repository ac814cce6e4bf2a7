"""Serving pages, and the caches that make it fast. Start with handler.py."""
