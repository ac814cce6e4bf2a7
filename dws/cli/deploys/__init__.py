"""The commands that deploy sites and manage their releases."""
