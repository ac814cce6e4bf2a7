"""The commands that inspect a running cluster."""
