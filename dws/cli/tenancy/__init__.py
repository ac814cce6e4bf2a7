"""The commands that manage buckets, credentials, domains and certificates."""
