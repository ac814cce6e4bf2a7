"""Who sent an S3 request, and how a denied request is answered."""
