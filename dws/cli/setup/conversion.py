"""`dws setup --convert`: replacing the services of single nodes by dws.service. No page moves.

All decisions are saved before the first change. Every later step can be repeated, so an interrupted
conversion continues from that file.
"""

import re
from pathlib import Path
from secrets import token_hex
from typing import Final

from msgspec import Struct

from dws.auth.keys import ClusterKeys
from dws.cli import output
from dws.cli.hosts.run_checks import check_address, check_settings
from dws.cli.setup import conversion_rules as rules
from dws.cli.setup import host_files, services, system
from dws.cli.setup.host_plan import service_options
from dws.cli.setup.services import BALANCER, WEBSERVER, client_for, role_of
from dws.cli.setup.settings_file import (
    DIRECTORY,
    ENVIRONMENT_FILE,
    settings_of,
    variables_of,
    without_one_copy,
)
from dws.errors import NotConfigured, Refused
from dws.host.agent.options import LOOPBACK, HostOptions
from dws.host.directory import Identity, load_document, save_document
from dws.host.disks import Disk, adopt_disks
from dws.host.link.client import fetch_reports
from dws.host.names import host_name
from dws.host.roster import DEFAULT_PORT, Host, HostState, Roster
from dws.host.roster_store import RosterStore
from dws.host.shared_settings import with_settings
from dws.installation.units import SHIPPED, UNITS, services_in, systemctl
from dws.runtime.files.checked_files import SourceFile
from dws.runtime.files.owners import as_owner
from dws.settings.resolution import SYSTEM_FILE, Settings
from patterns.address import Address

_FILE: Final = SYSTEM_FILE.with_name("conversion.json")
_ROLES: Final = ("balancer", "webserver", "gateway", "s3", "console")
_OWN_SETTINGS: Final = re.compile(r'Environment="?DWS_CONFIG=([^"\s]+)"?')
_AGENT_TIMEOUT_S: Final = 5.0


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
    disks = rules.disks_of(_web_servers(units, old_text))
    text = rules.converted_settings(old_text, old, units, disks)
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
    services.check_ports([Address(options.bind or host.address, port) for port in new_ports])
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
        rules.check_own_settings(file, text, common_text)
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
            rules.check_first(host, status)
            return with_settings(Roster(id=token_hex(8), hosts=(host,), copies=status.copies), options.shared)
    rules.check_further(host, options, roster)
    if not fetch_reports(roster.hosts, keys, _AGENT_TIMEOUT_S):
        first = roster.hosts[0]
        raise Refused(
            f"{first.name} does not answer at {first.agent}; open the ports {first.port} to"
            f" {first.etcd_peer.port} between all hosts"
        )
    return roster
