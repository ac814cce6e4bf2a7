"""Uploads and downloads of any speed, within the memory budget. See docs/design/limits.md."""
