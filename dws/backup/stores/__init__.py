"""The places that hold the objects of encrypted backups: a directory, or a prefix of an S3 bucket."""
