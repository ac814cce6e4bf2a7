"""Cluster clients that all threads of a process share, for hosted apps and for the fsspec file system."""

import os
from functools import lru_cache
from typing import Final

from dws.auth.keyring import Keyring
from dws.auth.profiles import has_profiles, load_profiles
from dws.errors import ConfigError
from dws.protocol.addresses import EXAMPLE, is_http_url
from dws.sdk.client import Client
from dws.sdk.inputs.arguments import checked_key
from dws.settings.declarations import DECLARED
from dws.settings.destination import DIRECT, DIRECT_KEYS, Destination, choose, read_given
from dws.settings.resolution import FILE_VARIABLE, Settings
from dws.supervisor.local_cluster import find_local_cluster

#: The same environment variables that programs outside the cluster use.
_BALANCER: Final = "DWS_BALANCER"
_KEY: Final = "DWS_KEY"
_PLACE: Final = "DWS_PLACE"
_TOKEN: Final = "DWS_TOKEN"
#: A program chooses its cluster again only if one of these variables changes.
_CHOOSING: Final = (
    *(DECLARED[key].variable for key in (*DIRECT_KEYS, "profile", "gateway", "token")), FILE_VARIABLE,
)  # fmt: skip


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
    DWS_BALANCER, DWS_KEY and DWS_PLACE, from DWS_GATEWAY and DWS_TOKEN, or from a saved login.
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
        if balancer is None:
            chosen = DIRECT if key else _default_destination(token, *map(os.environ.get, _CHOOSING))
            balancer, token = chosen.url or os.environ.get(_BALANCER, EXAMPLE), chosen.token or token
        if is_http_url(balancer):
            token = (os.environ.get(_TOKEN) or None) if token is None else token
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


@lru_cache
def _default_destination(token: str | None, *_variables: str | None) -> Destination:
    """Choose as a command does. The cache keeps a running program from moving to another cluster."""
    environment = Settings(os.environ, {})
    if token:
        return Destination(environment.get("gateway"), token)
    is_signed_in = has_profiles()
    if not (is_signed_in or any(map(environment.is_set, ("gateway", "token", "profile")))):
        return DIRECT
    # Programs otherwise ignore dws.toml, but a cluster that it names takes precedence over the default login.
    given = read_given(Settings.load() if is_signed_in else environment, {})
    try:
        chosen = choose(given, load_profiles, find_local_cluster)
    except ConfigError as error:
        remedy = "a program sets DWS_PROFILE, DWS_GATEWAY or DWS_BALANCER instead of a flag"
        raise ConfigError(f"{error} ({remedy})") from None
    return chosen if chosen.token else DIRECT  # a gateway without a token is configured only for deploys
