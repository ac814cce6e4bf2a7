"""Removing a bucket or a site with everything that belongs to it, for the command line and the console."""
