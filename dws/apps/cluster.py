"""Cluster clients that all threads of a process share, for hosted apps and for the fsspec file system."""

import os
from typing import Final

from dws.auth.keyring import Keyring
from dws.errors import ConfigError
from dws.protocol.addresses import EXAMPLE, is_http_url
from dws.sdk.client import Client
from dws.sdk.inputs.arguments import checked_key

#: The same environment variables that programs outside the cluster use.
_BALANCER: Final = "DWS_BALANCER"
_KEY: Final = "DWS_KEY"
_PLACE: Final = "DWS_PLACE"
_GATEWAY: Final = "DWS_GATEWAY"
_TOKEN: Final = "DWS_TOKEN"
#: As for commands, each of these variables takes precedence over DWS_GATEWAY.
_DIRECT: Final = (_BALANCER, _KEY, "DWS_KEYS", "DWS_DATA")


class _HostCluster:
    """Connection settings of the cluster that hosts this app. The worker sets them at startup."""

    balancer = ""
    place = ""
    keyring: Keyring | None = None


#: The shared clients, by their settings.
_clients: Final[dict[tuple[object, ...], Client]] = {}


def set_host_cluster(balancer: str, keyring: Keyring | None, place: str = "") -> None:
    _HostCluster.balancer = balancer
    _HostCluster.keyring = keyring
    _HostCluster.place = place


def client() -> Client:
    """Return this process's shared client for the cluster that hosts the app. Do not close it.

    Outside a dws app worker, such as in tests or under another server, the client is configured from
    DWS_BALANCER, DWS_KEY and DWS_PLACE, or from DWS_GATEWAY and DWS_TOKEN, like the command line.
    """
    return shared_client()


def shared_client(
    balancer: str | None = None, key: str | None = None, place: str | None = None, timeout_s: float = 10.0,
    max_stale_s: float = 0.0, token: str | None = None,
) -> Client:  # fmt: skip
    """Return the shared client for these `dws.connect` arguments. `client` describes the defaults."""
    is_hosted = balancer is None and not token and bool(_HostCluster.balancer)
    if is_hosted:
        balancer, default_place = _HostCluster.balancer, _HostCluster.place
    else:
        balancer = _default_address(key, token) if balancer is None else balancer
        if is_http_url(balancer):
            token = os.environ.get(_TOKEN) if token is None else token
        else:
            key = os.environ.get(_KEY) if key is None else key
        default_place = os.environ.get(_PLACE, "")
    place = default_place if place is None else place
    settings = balancer, key, place, timeout_s, max_stale_s, token, is_hosted
    if settings not in _clients:
        keyring = _HostCluster.keyring if is_hosted and key is None else None
        current_key = checked_key(key) if keyring is None else keyring.key
        new = Client(
            balancer, key=current_key, place=place, timeout_s=timeout_s, max_stale_s=max_stale_s, token=token
        )
        if _clients.setdefault(settings, new) is not new:
            new.close()  # another thread was quicker
    return _clients[settings]


def _default_address(key: str | None, token: str | None) -> str:
    is_direct = key or any(map(os.environ.get, _DIRECT))
    if (gateway := os.environ.get(_GATEWAY)) and (token or (os.environ.get(_TOKEN) and not is_direct)):
        if not is_http_url(gateway):
            raise ConfigError(f"{_GATEWAY} must be a URL, such as https://dws.example.org")
        return gateway
    return os.environ.get(_BALANCER, EXAMPLE)
