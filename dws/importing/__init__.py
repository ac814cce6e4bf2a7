"""`dws import`, which copies buckets, their settings and access keys from another S3 server."""
