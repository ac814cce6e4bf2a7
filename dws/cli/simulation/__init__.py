"""The `dws sim` commands."""
