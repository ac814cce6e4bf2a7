"""`dws setup --convert`: replacing the services of single nodes by dws.service. No page moves.

All decisions are saved before the first change. Every later step can be repeated, so an interrupted
conversion continues from that file.
"""

import re
from collections.abc import Mapping, Sequence
from itertools import count
from pathlib import Path
from secrets import token_hex
from typing import Final

from msgspec import Struct

import dws
from dws.auth.keys import ClusterKeys
from dws.cli import output
from dws.cli.hosts.run_settings import check_address, check_settings
from dws.cli.setup import host_files, system
from dws.cli.setup.host_plan import service_options
from dws.cli.setup.settings_file import (
    DIRECTORY,
    ENVIRONMENT_FILE,
    settings_of,
    values_of,
    variables_of,
    with_value,
    without_one_copy,
)
from dws.cli.setup.system import BALANCER, GATEWAY, WEBSERVER, client_for, gateway_values, role_of
from dws.errors import NotConfigured, Refused
from dws.host import shared_settings
from dws.host.agent.options import LOOPBACK, HostOptions
from dws.host.directory import Identity, load_document, save_document
from dws.host.disks import Disk, adopt_disks
from dws.host.joining.admission import port_range
from dws.host.joining.network import host_name
from dws.host.link.client import fetch_reports
from dws.host.roster import DEFAULT_PORT, Host, HostState, Roster
from dws.host.roster_store import RosterStore
from dws.host.shared_settings import with_settings
from dws.installation.units import SHIPPED, UNITS, services_in, systemctl
from dws.protocol.addresses import is_loopback
from dws.protocol.messages import ClusterStatus
from dws.runtime.files.checked_files import SourceFile
from dws.runtime.files.owners import as_owner
from dws.settings.declarations import uses_cluster_certificates
from dws.settings.resolution import SYSTEM_FILE, Settings
from dws.stores.etcd.address import NO_PEERS
from patterns.address import Address

_FILE: Final = SYSTEM_FILE.with_name("conversion.json")
_ROLES: Final = ("balancer", "webserver", "gateway", "s3", "console")
_OWN_SETTINGS: Final = re.compile(r'Environment="?DWS_CONFIG=([^"\s]+)"?')
_AGENT_TIMEOUT_S: Final = 5.0

_DEFAULT_PORTS: Final = {"s3": 9000, "console": 9001}
_OWN_PORTS: Final = frozenset(f"serve.webserver.{name}" for name in ("port", "jobs_port", "http_port"))


class _Conversion(Struct, frozen=True):
    """The decisions. `servers` has the name and the two ports of each web server."""

    units: list[str]
    servers: list[tuple[str, int, int]]
    host: Host
    roster: Roster
    settings_text: str
    environment_text: str


def is_unfinished() -> bool:
    return _FILE.exists()


def convert(name: str) -> None:
    """Stop the nodes' services, and prepare everything for dws.service. Do nothing on a converted host."""
    conversion = load_document(_FILE, _Conversion)
    if conversion is None:
        if host_files.is_host():
            return
        conversion = _decide(name)
        save_document(_FILE, conversion)
    system.install()
    host_files.give_directory()
    settings = _settings_with(system.read(SYSTEM_FILE))
    if not DIRECTORY.has_roster():
        _fill_directory(conversion, settings)
    if units := [unit for unit in conversion.units if unit in system.enabled_units()]:
        output.say(f"stopping {', '.join(units)}")
        systemctl("stop", *units)
        systemctl("disable", "--quiet", *units)
    system.update(ENVIRONMENT_FILE, conversion.environment_text)
    system.update(SYSTEM_FILE, conversion.settings_text)
    for unit in conversion.units:
        # The drop-ins of a unit that becomes an alias would apply to dws.service.
        if (drop_ins := UNITS / f"{unit}.service.d").exists():
            drop_ins.rename(drop_ins.with_suffix(".converted"))
    host_files.link_to_service(settings.get("keys"))
    SourceFile(_FILE).remove()


def _fill_directory(conversion: _Conversion, settings: Settings) -> None:
    host, roster, keys = conversion.host, conversion.roster, ClusterKeys.load(settings.get("keys"))
    # The host of a single balancer publishes the roster when dws.service starts.
    if roster.external_peers or not host.runs_balancer:
        with client_for(settings) as client:
            store = RosterStore(client, keys, roster)
            roster = store.change(lambda roster: roster.with_host(host))
    disks = [Disk(name, DIRECTORY.webserver / name, port, jobs) for name, port, jobs in conversion.servers]
    with as_owner(DIRECTORY.path):
        DIRECTORY.save_identity(Identity(host.id))
        keys.save(DIRECTORY.keys)
        adopt_disks(DIRECTORY, disks)
        DIRECTORY.save_roster(roster)


def _settings_with(text: str) -> Settings:
    return settings_of(text, variables_of(system.read(ENVIRONMENT_FILE)))


def _decide(name: str) -> _Conversion:
    """Return the conversion of this host. Raise DwsError if it cannot be converted."""
    old_text, units = system.read(SYSTEM_FILE), _node_units()
    old = _settings_with(old_text)
    if old.get("keys") is None:
        raise Refused("dws.service needs a cluster with keys; add them first, see `dws keys --help`")
    disks = disks_of(_web_servers(units, old_text))
    text = converted_settings(old_text, old, units, disks)
    environment = without_one_copy(system.read(ENVIRONMENT_FILE))
    options = service_options(text, environment)
    if name and options.name not in ("", name):
        raise Refused(f"{SYSTEM_FILE} names this host {options.name}; change it there, or leave out --name")
    check_address(options)
    host = Host(
        id=token_hex(8), name=host_name(name or options.name), address=options.address or LOOPBACK,
        port=options.port or DEFAULT_PORT, is_address_fixed=bool(options.address), place=options.place or "",
        servers=tuple(disk.name for disk in disks), state=HostState.ACTIVE, runs_balancer=BALANCER in units,
    )  # fmt: skip
    new_ports = range(host.agent.port, host.etcd_peer.port + 1)
    system.check_ports([Address(options.bind or host.address, port) for port in new_ports])
    roster = _roster_for(host, options, old)
    check_settings(DIRECTORY, options, roster.settings)
    servers = [(disk.name, disk.port, disk.jobs_port) for disk in disks]
    return _Conversion(units, servers, host, roster, text, environment)


def _node_units() -> list[str]:
    """Return the services that dws.service replaces. Apps keep their own."""
    active = set(services_in("active"))
    enabled = system.enabled_units()
    if odd := sorted(unit for unit in active ^ set(enabled) if role_of(unit) in _ROLES):
        raise Refused(
            f"{odd[0]} is either enabled or running, but not both. To keep it, run `systemctl enable --now"
            f" {odd[0]}`, and otherwise `systemctl disable --now {odd[0]}`"
        )
    if not (units := [unit for unit in enabled if role_of(unit) in _ROLES]):
        raise Refused("this host has no dws services to convert; run `dws setup` without --convert")
    if links := [it for it in (*DIRECTORY.path.glob("*"), *DIRECTORY.webserver.glob("*")) if it.is_symlink()]:
        raise Refused(f"{links[0]} is a link that leads out of the service's sandbox; use a bind mount")
    return units


def _web_servers(units: list[str], common_text: str) -> dict[str, Settings]:
    """Return the settings of each web server by name. Those that use dws.toml itself come first."""
    servers = {}
    for file, unit in sorted((_own_settings_file(unit), unit) for unit in units):
        text = system.read(Path(file)) if file else common_text
        check_own_settings(file, text, common_text)
        if unit.startswith(WEBSERVER):
            servers[unit.removeprefix(WEBSERVER)] = _settings_with(text)
    if not servers:
        raise Refused(
            "dws.service always stores files, but this host has no web server. Keep its services as they are,"
            f" or first run: systemctl enable --now {WEBSERVER}NAME"
        )
    return servers


def _own_settings_file(unit: str) -> str:
    """Return a unit's DWS_CONFIG, or "". Raise Refused if it has other changes that dws.service lacks."""
    shipped = SHIPPED / f"{''.join(unit.partition('@')[:2])}.service"
    files = (shipped, *host_files.DROP_IN.parent.glob("*.conf"))
    known = {line.strip() for file in files for line in system.read(file).splitlines()}
    own = ""
    for line in map(str.strip, systemctl("cat", unit).splitlines()):
        if match := _OWN_SETTINGS.fullmatch(line):
            own = match[1]
        elif line not in known and not line.startswith(("#", ";", "Description=")):
            raise Refused(
                f"`systemctl cat {unit}` has the line `{line}`, which dws.service would lose. Remove it, or"
                f" copy it to {host_files.DROP_IN.with_name('override.conf')}"
            )
    return own


def _roster_for(host: Host, options: HostOptions, old: Settings) -> Roster:
    """Return the cluster's roster, or a new one with this host if no host has been converted yet."""
    keys = ClusterKeys.load(old.get("keys"))
    with client_for(old) as client:
        status = client.status()
        try:
            roster = RosterStore(client, keys).read()
        except NotConfigured:
            check_first(host, status)
            return with_settings(Roster(id=token_hex(8), hosts=(host,), copies=status.copies), options.shared)
    check_further(host, options, roster)
    if not fetch_reports(roster.hosts, keys, _AGENT_TIMEOUT_S):
        first = roster.hosts[0]
        raise Refused(
            f"{first.name} does not answer at {first.agent}; open the ports {first.port} to"
            f" {first.etcd_peer.port} between all hosts"
        )
    return roster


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
