"""The rules by which the hosts in --hosts form one cluster.

Only the host with the lowest name founds a cluster, and only after every other host has said that it is
empty. Silence never counts as empty, so a host that has lost its data cannot found a second cluster.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final

from dws.errors import ConfigError, TryAgain, WrongCluster
from dws.host.joining.admission import address_error
from dws.host.roster import DEFAULT_PORT, HOSTS_MAX
from patterns.address import plain_host

#: The secret yields the key file, and anyone who records a handshake can test guesses offline.
_SECRET_MIN_CHARS: Final = 32


@dataclass(frozen=True)
class HostList:
    """The address of this host, the addresses of the other hosts, and the secret that they share."""

    own: str
    others: tuple[str, ...]
    secret: str = field(repr=False)


def host_list(hosts: Iterable[str], secret: str, address: str, machine: str) -> HostList | None:
    """Return the list for these settings, or None if they are unset. Raise ConfigError if they are invalid.

    This host is the entry that equals `address`. Without an address, it is the one with the `machine`'s name.
    """
    names = sorted({plain_host(host).lower() for host in hosts})
    if not names:
        if secret:
            raise ConfigError("DWS_CLUSTER_SECRET needs the addresses of all hosts in DWS_HOSTS or --hosts")
        return None
    if len(secret := secret.strip()) < _SECRET_MIN_CHARS:
        raise ConfigError(
            f"--hosts needs a DWS_CLUSTER_SECRET of at least {_SECRET_MIN_CHARS} characters, but it has"
            f" {len(secret)}; generate one with `openssl rand -hex 32`, and give it to all hosts"
        )
    if len(names) > HOSTS_MAX:
        raise ConfigError(f"--hosts has {len(names)} hosts, but the limit is {HOSTS_MAX}")
    for name in names:
        if error := address_error(name, DEFAULT_PORT):
            raise ConfigError(f"--hosts takes addresses without ports, separated by commas: {error}")
    if address:
        own = [name for name in names if name == address.lower()]
    else:
        own = [name for name in names if name.partition(".")[0] == machine.lower().partition(".")[0]]
    if len(own) != 1:
        raise ConfigError(
            f"cannot tell which of {', '.join(names)} is this host, {address or machine}; add it to --hosts,"
            " or name its entry with --bind"
        )
    return HostList(own[0], tuple(name for name in names if name not in own), secret)


def hosts_to_join(hosts: HostList, clusters: Mapping[str, str]) -> list[str]:
    """Return the hosts through which an empty host can join, or [] if it must found the cluster.

    Args:
        clusters: For each host that has answered, the id of its cluster, or "" if it is empty too.

    Raises:
        TryAgain: If the host must wait.
        WrongCluster: If the other hosts belong to several clusters.
    """
    members = [host for host in hosts.others if clusters.get(host)]
    if len({clusters[host] for host in members}) > 1:
        raise WrongCluster(f"{', '.join(members)} belong to different clusters; list only one in --hosts")
    if members:
        return members
    if silent := [host for host in hosts.others if host not in clusters]:
        raise TryAgain(
            f"there is no answer from {', '.join(silent)}, which may have the cluster's data. Start all"
            " hosts, with the same DWS_HOSTS, DWS_CLUSTER_SECRET and --port"
        )
    if (first := min((hosts.own, *hosts.others))) != hosts.own:
        raise TryAgain(f"all hosts are empty, and {first} has not founded the cluster yet")
    return []
