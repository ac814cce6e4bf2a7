"""A web server's page store."""
