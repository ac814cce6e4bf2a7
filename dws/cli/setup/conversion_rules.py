"""How the services of single nodes map to one host, and when they do not. There is no I/O."""

from collections.abc import Mapping, Sequence
from itertools import count
from typing import Final

import dws
from dws.cli.setup.services import GATEWAY, gateway_values
from dws.cli.setup.settings_file import DIRECTORY, values_of, with_value
from dws.errors import Refused
from dws.host import shared_settings
from dws.host.agent.options import HostOptions
from dws.host.disks import Disk
from dws.host.joining.admission import port_range
from dws.host.roster import DEFAULT_PORT, Host, Roster
from dws.protocol.addresses import is_loopback
from dws.protocol.messages import ClusterStatus
from dws.settings.declarations import uses_cluster_certificates
from dws.settings.resolution import SYSTEM_FILE, Settings
from dws.stores.etcd.address import NO_PEERS

_DEFAULT_PORTS: Final = {"s3": 9000, "console": 9001}
_OWN_PORTS: Final = frozenset(f"serve.webserver.{name}" for name in ("port", "jobs_port", "http_port"))


def disks_of(servers: Mapping[str, Settings]) -> list[Disk]:
    """Return the disks of these web servers. A server that picks its ports at every start gets fixed ones."""
    ports = {
        name: [settings.of("webserver").get(key) for key in ("serve.port", "serve.jobs_port")]
        for name, settings in servers.items()
    }
    taken = {port for pair in ports.values() for port in pair}
    free = (port for port in count(port_range(DEFAULT_PORT)[-2]) if port not in taken)
    return [
        Disk(name, DIRECTORY.webserver / name, port or next(free), jobs_port or next(free))
        for name, (port, jobs_port) in ports.items()
    ]


def check_own_settings(file: str, text: str, common_text: str) -> None:
    """Raise Refused if a web server's own settings file differs from dws.toml in more than its ports."""
    own, common = values_of(text), values_of(common_text)
    if keys := sorted(key for key in {*own, *common} - _OWN_PORTS if own.get(key) != common.get(key)):
        raise Refused(
            f"{file} differs from {SYSTEM_FILE} in {', '.join(keys)}, but a host has one settings file. Make"
            " them equal, except for the web server's ports"
        )


def converted_settings(text: str, old: Settings, units: Sequence[str], disks: Sequence[Disk]) -> str:
    """Return a dws.toml with which `dws host run` serves what these units served, and nothing more."""
    if old.is_set("serve.http_port"):
        raise Refused(
            "DWS_HTTP_PORT and `http_port` in [serve] would become the gateway's port. Move the value to"
            f" [serve.webserver] in {SYSTEM_FILE}"
        )
    # The balancers of hosts that are not converted yet are not in the roster.
    has_others = old.of("balancer").get("serve.peers") not in ("", NO_PEERS)
    changes: dict[str, object] = {
        "balancer": DIRECTORY.balancers_url + (f",{old.get('balancer')}" if has_others else ""),
        "serve.disks": [str(disk.path) for disk in disks[1:]] or None,
        "serve.webserver.port": disks[0].port,
        "serve.webserver.jobs_port": disks[0].jobs_port,
    }
    if GATEWAY in units:
        gateway = gateway_values(old)
        changes |= {f"serve.gateway.{name}": gateway[name] for name in ("bind", "mode")}
    else:
        changes["serve.no_http"] = True
    for role, default in _DEFAULT_PORTS.items():
        port = old.of(role).own("serve.port") or default
        changes[f"serve.{role}.port"] = port if f"dws-{role}" in units else None
    for key, value in changes.items():
        if values_of(text).get(key) != value:
            text = with_value(text, key, value)
    return text


def check_first(host: Host, status: ClusterStatus) -> None:
    """Raise Refused unless this host can be the first of its cluster to be converted."""
    if not host.runs_balancer:
        raise Refused("run `dws setup --convert` on a host with a balancer first, and then on this one")
    if old := [each.name for each in status.balancers if each.dws_version != dws.__version__]:
        raise Refused(
            f"update the balancers {', '.join(old)} to dws {dws.__version__} and restart them first"
        )


def check_further(host: Host, options: HostOptions, roster: Roster) -> None:
    """Raise Refused if adding this host to the roster would change its own settings or the cluster's."""
    if roster.named(host.name):
        raise Refused(f"the cluster already has a host named {host.name}; choose another with --name")
    if is_loopback(host.address):
        raise Refused(f"set `bind` in [serve] of {SYSTEM_FILE} to an address that the other hosts can reach")
    if host.runs_balancer and not roster.external_peers:
        raise Refused("the cluster does not use this host's balancer: systemctl disable --now dws-balancer")
    shared = shared_settings.settings_of(roster) | {shared_settings.COPIES: str(roster.copies)}
    keys = list(shared_settings.differing(options.shared, shared))
    gateway = options.nodes.get("gateway")
    is_https = uses_cluster_certificates(shared_settings.gateway_values(shared))
    if gateway and is_https and not uses_cluster_certificates(gateway):
        keys.append("serve.acme or serve.https")
    if keys:
        raise Refused(
            f"all hosts share {', '.join(keys)}, but this host differs from {roster.hosts[0].name}. Use the"
            f" same values in {SYSTEM_FILE} on both, and restart the host that you change"
        )
