"""The XML documents of a bucket's settings, for the S3 operations and for `dws import`."""
