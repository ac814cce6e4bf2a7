"""The common base of the HTTP gateway, the S3 gateway and the console."""
