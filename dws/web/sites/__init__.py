"""The HTTP interface of a cluster: static sites, uploads and apps.

Start with application.py, which routes requests. gateway.py and endpoint.py are the two kinds of process.
"""
