"""Renaming and moving files and folders, for `dws mv` and the console."""
