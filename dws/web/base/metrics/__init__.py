"""The request metrics of S3 and the console."""
