"""Renaming and moving files and folders, for `dws mv`, the console and fsspec."""
