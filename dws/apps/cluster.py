"""A cluster client for hosted apps, shared by all threads of a process."""

import os
from typing import Final

from dws.auth.keyring import Keyring
from dws.sdk.client import Client, connect

#: The same environment variables that programs outside the cluster use.
_BALANCER: Final = "DWS_BALANCER"
_KEY: Final = "DWS_KEY"
_PLACE: Final = "DWS_PLACE"


class _HostCluster:
    """Connection settings of the cluster that hosts this app. The worker sets them at startup."""

    balancer = ""
    place = ""
    keyring: Keyring | None = None


#: Clients by process id, because a forked process cannot use its parent's client.
_clients: Final[dict[int, Client]] = {}


def set_host_cluster(balancer: str, keyring: Keyring | None, place: str = "") -> None:
    _HostCluster.balancer = balancer
    _HostCluster.keyring = keyring
    _HostCluster.place = place


def client() -> Client:
    """Return this process's shared client for the cluster that hosts the app. Do not close it.

    Outside a dws app worker, such as in tests or under another server, the client is configured from
    DWS_BALANCER, DWS_KEY and DWS_PLACE, like the command line.
    """
    pid = os.getpid()
    if pid not in _clients:
        new = _connect()
        if _clients.setdefault(pid, new) is not new:
            new.close()  # another thread was quicker
    return _clients[pid]


def _connect() -> Client:
    if not _HostCluster.balancer:
        balancer = os.environ.get(_BALANCER, "tcp://127.0.0.1:5600")
        return connect(balancer, key=os.environ.get(_KEY), place=os.environ.get(_PLACE, ""))
    key = _HostCluster.keyring.key if _HostCluster.keyring is not None else None
    return Client(_HostCluster.balancer, key=key, place=_HostCluster.place)
