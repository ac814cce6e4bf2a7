"""The configuration that a cluster stores about its customers: buckets, access keys and domains."""
