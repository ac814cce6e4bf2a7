"""Apps: WSGI and ASGI callables as nodes of a cluster. An app itself imports at most `client`.

Start with node.py, a process that answers an app's requests; exchange.py is what passes between its loop and
the thread in which wsgi.py or asgi.py call the app. master.py keeps several such processes running. How
requests get here: dws/http/apps.py.
"""

from dws.apps.cluster import client

__all__ = ["client"]
