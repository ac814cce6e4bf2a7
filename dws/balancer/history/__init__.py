"""History: kept versions, S3 versioning, Object Lock and lifecycle rules."""
