"""Hosting of WSGI and ASGI apps as cluster nodes. Apps need to import nothing from here except `client`.

Start reading at node.py, which serves an app's requests. exchange.py connects its loop to the app's threads
(wsgi.py, asgi.py), and master.py supervises the processes. Requests come from dws/http/app_proxy/router.py.
"""

from dws.apps.cluster import client

__all__ = ["client"]
