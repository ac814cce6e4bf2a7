"""The S3 operations on buckets and objects."""
