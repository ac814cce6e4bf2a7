"""Deploying a site as an atomic release, directly or through a gateway. Start with deploy.py."""
