"""A gateway process that serves S3 and the console beside the sites."""
