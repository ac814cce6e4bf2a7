"""Encrypted backups. docs/design/backups.md explains their format."""
