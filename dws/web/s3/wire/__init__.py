"""The formats of the S3 protocol: parsing, validation and encoding."""
