"""Hosting of WSGI and ASGI apps as cluster nodes. Apps need to import nothing from here except `client`.

Gateways and web servers (the "HTTP processes") forward requests to app workers; see dws/web/sites/apps/.
Start reading at node.py, the worker's socket loop. exchange.py connects that loop to the app's threads
(wsgi.py, asgi.py), and master.py supervises the worker processes.
"""

from dws.apps.cluster import client

__all__ = ["client"]
