"""The entry point of an app worker process: loads a WSGI or ASGI app and serves it as a cluster node."""

import logging
import os
from contextlib import closing
from typing import Final

import msgspec

from dws.apps.asgi import Asgi
from dws.apps.cluster import set_host_cluster
from dws.apps.loading import LoadedApp, load
from dws.apps.node import STUCK, AppNode, AppNodeSettings
from dws.apps.running import Tasks, Threads
from dws.apps.wsgi import Wsgi
from dws.auth.keyring import keyring_of
from patterns.address import Address

#: The default numbers of concurrent requests, for WSGI and for ASGI.
THREADS: Final = 8
TASKS: Final = 256


def run_worker(settings: AppNodeSettings, built_in: LoadedApp | None = None) -> int:
    """Serve requests until stopped, and return the exit code. Raises ConfigError if the app cannot start.

    Without a `built_in` app, the app is imported by its name.
    """
    set_host_cluster(settings.balancer, keyring_of(settings.keys), settings.place)
    loaded = built_in or load(settings.app)
    settings = msgspec.structs.replace(settings, room=settings.room or (TASKS if loaded.is_asgi else THREADS))
    with closing(AppNode(settings)) as node:
        code = _run(node, loaded, settings)
    if code == STUCK:
        # Exit immediately, without waiting for the stuck app.
        logging.shutdown()
        os._exit(code)
    return code


def _run(node: AppNode, loaded: LoadedApp, settings: AppNodeSettings) -> int:
    address = Address.parse(node.endpoint)
    server = address.host, address.port
    if not loaded.is_asgi:
        wsgi = Wsgi(loaded.call, settings.name, server, settings.room)
        return node.run(Threads(wsgi.handle, settings.room))
    upstream = settings.upstream
    loop = Asgi(loaded.call, settings.name, server, settings.room, cancels=upstream is not None)
    loop.start()
    code = node.run(Tasks(loop, upstream.url if upstream else ""))
    if code != STUCK:
        loop.stop()
    return code
