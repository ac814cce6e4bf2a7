"""Bringing pages back to an earlier time or version. Start with calls.py."""
