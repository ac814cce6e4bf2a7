"""The cluster, for the apps that it serves.

What lives here: one client for all of an app's threads. What must not: what a client can do
(dws/nodes/client.py).
"""

import os
from typing import Final

from dws.nodes.client import Client, connect
from dws.nodes.keyring import Keyring

#: The environment that a program is given outside the cluster, too.
_BALANCER: Final = "DWS_BALANCER"
_KEY: Final = "DWS_KEY"
_PLACE: Final = "DWS_PLACE"


class _Served:
    """By which cluster, once a worker has said it."""

    balancer = ""
    place = ""
    keyring: Keyring | None = None


#: By process id: one that was forked cannot use its parent's.
_clients: Final[dict[int, Client]] = {}


def served_by(balancer: str, keyring: Keyring | None, place: str = "") -> None:
    """For `client`, from now on."""
    _Served.balancer = balancer
    _Served.keyring = keyring
    _Served.place = place


def client() -> Client:
    """This process's client of the cluster that serves the app: to be used, and not to be closed.

    Elsewhere, as in tests or under another server, it is that of DWS_BALANCER, DWS_KEY and DWS_PLACE, as
    for the command line.
    """
    pid = os.getpid()
    if pid not in _clients:
        new = _connected()
        if _clients.setdefault(pid, new) is not new:
            new.close()  # another thread was quicker
    return _clients[pid]


def _connected() -> Client:
    if not _Served.balancer:
        balancer = os.environ.get(_BALANCER, "tcp://127.0.0.1:5600")
        return connect(balancer, key=os.environ.get(_KEY), place=os.environ.get(_PLACE, ""))
    key = _Served.keyring.key if _Served.keyring is not None else None
    return Client(_Served.balancer, key=key, place=_Served.place)
