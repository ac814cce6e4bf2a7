"""Removing pages, or a bucket or a site with everything that belongs to it."""
