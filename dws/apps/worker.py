"""The entry point of an app worker process: loads a WSGI or ASGI app and serves it as a cluster node."""

import logging
import os
import time
from collections.abc import Callable
from contextlib import closing
from typing import Final

import msgspec

from dws.apps.asgi import Asgi
from dws.apps.cluster import client, set_host_cluster
from dws.apps.groups import GroupEditor
from dws.apps.loading import LoadedApp, load
from dws.apps.node import STUCK, AppNode, AppNodeSettings
from dws.apps.running import Executor, Tasks, Threads
from dws.apps.wsgi import Wsgi
from dws.auth.keyring import keyring_of
from dws.errors import BadName, BadRequest, ConfigError, DwsError, OverBound, Refused
from dws.runtime import collector
from patterns.address import Address

_log = logging.getLogger("dws.app")

#: The default numbers of concurrent requests, for WSGI and for ASGI.
THREADS: Final = 8
TASKS: Final = 256
_JOIN_RETRY_S: Final = 2.0


def run_worker(settings: AppNodeSettings, host_address: Callable[[], str]) -> int:
    """Serve requests until stopped, and return the exit code. Raises ConfigError if the app cannot start.

    The worker moves to each new address that `host_address` returns.
    """
    set_host_cluster(settings.balancer, keyring_of(settings.keys), settings.place)
    collector.resume()
    loaded = None if settings.upstream else load(settings.app)
    room = settings.room or (THREADS if loaded and not loaded.is_asgi else TASKS)
    settings = msgspec.structs.replace(settings, room=room)
    with closing(AppNode(settings, host_address)) as node:
        code = _run(node, loaded, settings)
    if code == STUCK:
        # Exit immediately, without waiting for the stuck app.
        logging.shutdown()
        os._exit(code)
    return code


def _run(node: AppNode, loaded: LoadedApp | None, settings: AppNodeSettings) -> int:
    address, upstream = Address.parse(node.endpoint), settings.upstream
    server = address.host, address.port
    if loaded is None:
        # Imported lazily, so that Python apps do not load the HTTP client.
        from dws.apps.relaying import RelayLoop

        assert upstream is not None
        relay = RelayLoop(upstream, settings.timeout_s, settings.name)
        loop: Asgi = relay
        node.trouble = relay.trouble
    elif loaded.is_asgi:
        loop = Asgi(loaded.call, settings.name, server, settings.room)
    else:
        wsgi = Wsgi(loaded.call, settings.name, server, settings.room)
        return _serve(node, Threads(wsgi.handle, settings.room), settings)
    loop.start()
    try:
        code = _serve(node, Tasks(loop, upstream.url if upstream else ""), settings)
    except ConfigError:
        loop.stop()
        raise
    if code != STUCK:
        loop.stop()
    return code


def _serve(node: AppNode, executor: Executor, settings: AppNodeSettings) -> int:
    # A new group takes accounts from the others, so it is added only once its app has started.
    while settings.group and not node.groups:
        try:
            editor = GroupEditor(client(), settings.prefix)
            node.groups = editor.join(settings.group, settings.hash_by, node.trouble()).groups
            text = "%s is in the group %s; the accounts of %s belong to %s"
            _log.info(text, settings.name, settings.group, settings.prefix, ", ".join(node.groups))
        except (Refused, BadName, BadRequest, OverBound) as error:
            raise ConfigError(f"cannot join the group {settings.group}: {error}") from None
        except DwsError as error:
            _log.warning("%s is waiting to join the group %s: %s", settings.name, settings.group, error)
            time.sleep(_JOIN_RETRY_S)
    return node.run(executor)
