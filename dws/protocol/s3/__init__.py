"""The stored metadata of S3 objects, on which the S3 gateway, imports and restores must agree."""
