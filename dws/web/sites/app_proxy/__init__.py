"""The reverse proxy from HTTP processes to WSGI and ASGI apps. Start with router.py."""
