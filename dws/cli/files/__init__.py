"""The commands that upload, download, list and remove files."""
