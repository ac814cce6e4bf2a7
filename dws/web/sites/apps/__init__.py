"""Passes the requests of HTTP processes to WSGI and ASGI apps. Start with router.py."""
