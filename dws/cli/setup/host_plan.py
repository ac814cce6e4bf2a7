"""What `dws setup` will write. It refuses here, before it changes anything."""

from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from zmq.utils import z85

from dws.auth.keys import ClusterKeys
from dws.cli.hosts.run_settings import check_address, check_settings, host_options
from dws.cli.session import Session
from dws.cli.setup import host_files, settings_file, system
from dws.cli.setup.settings_file import ACME_CA_FILE, DIRECTORY, ENVIRONMENT_FILE, Options, settings_of
from dws.cli.setup.system import Front
from dws.errors import ConfigError, DwsError, Refused, Unreachable, WrongCluster
from dws.host.agent.founding import check_unused
from dws.host.agent.options import LOOPBACK, HostOptions
from dws.host.agent.roster_feed import check_options, unpublished
from dws.host.agent.wanted import gateway_settings
from dws.host.disks import refuse_other_files, refuse_overlap
from dws.host.etcd.admin import EtcdAdmin
from dws.host.etcd.seats import own_entry
from dws.host.joining.admission import Invitation, port_range
from dws.host.moving.rules import moved
from dws.host.roster import DEFAULT_PORT, Host, Roster
from dws.host.shared_settings import gateway_values
from dws.installation.units import HOST, SHIPPED
from dws.primitives.pasted import decode_text
from dws.protocol.messages import ALIVE
from dws.runtime.files.store_directory import refuse_unmounted
from dws.settings.declarations import uses_cluster_certificates
from dws.settings.resolution import SYSTEM_FILE
from dws.stores.etcd.address import NO_PEERS
from dws.supervisor.node_group import GATEWAY
from patterns.address import Address


class HostPlan(NamedTuple):
    files: dict[Path, str]
    """The text of each file that the service reads at its start."""
    host: HostOptions
    """The options that `dws host run` gets from those files."""


def make_host_plan(options: Options, recovered: dict[str, str] | None = None) -> HostPlan:
    """Return the files that result from the options. Raise DwsError if the host could not run with them.

    Args:
        recovered: The shared settings that a new host takes from a backup.
    """
    roster = DIRECTORY.roster()
    shared = roster.settings if roster else recovered or {}
    is_https = bool(options.acme) or uses_cluster_certificates(gateway_values(shared))
    if SYSTEM_FILE.exists():
        old_text = system.read(SYSTEM_FILE)
    else:
        old_text = settings_file.created(system.read(SHIPPED / "dws.toml"), is_https)
    # The roster holds the address of a host that joins.
    address = options.private_address
    if options.invitation and (roster is None or this_host(roster).address == address):
        address = ""
    text = settings_file.with_options(old_text, options._replace(private_address=address), is_https)
    host = service_options(text, system.read(ENVIRONMENT_FILE), options.acme_ca)
    check_address(host)
    if roster:
        _check_member(roster, options, host)
    else:
        _check_new(options, host)
    _check_disks(options.disks, host.disks)
    if options.peers not in ("", NO_PEERS):
        _check_peers(options.peers)
    files = {ACME_CA_FILE: _acme_ca_text(options), SYSTEM_FILE: text}
    plan = HostPlan(files | {host_files.DROP_IN: host_files.drop_in_text(host.disks)}, host)
    if options.invitation and roster is None:
        return plan  # the other checks need the cluster's settings, so the plan is made again after the join
    check_settings(DIRECTORY, host, shared)
    if options.copies:
        _check_copies(old_text, options.copies, roster)
    held = []
    if system.is_active(HOST):
        held = _gateway_listeners(service_options(old_text, system.read(ENVIRONMENT_FILE)), shared)
    system.check_ports(_gateway_listeners(host, shared | unpublished(DIRECTORY, host.shared)), held)
    return plan


def service_options(settings_text: str, environment_text: str, acme_ca: Path | None = None) -> HostOptions:
    """Return the options of dws.service with these files. `acme_ca` is a file that is not installed yet."""
    session = Session()
    variables = settings_file.variables_of(environment_text) | {"DWS_KEYS": str(DIRECTORY.keys)}
    session.settings = settings_of(settings_text, variables)
    if acme_ca:
        session.flags["serve.acme_ca"] = str(acme_ca)
    return host_options(session, DIRECTORY, (), rebuild=False)


def this_host(roster: Roster) -> Host:
    if host := own_entry(DIRECTORY, roster):
        return host
    raise Refused(
        f"this host was removed from its cluster. To join again, empty {DIRECTORY.path} and the host's other"
        " disks, and use a new invitation"
    )


def _acme_ca_text(options: Options) -> str:
    installed = system.read(ACME_CA_FILE)
    if options.acme_ca is None:
        return installed
    text = decode_text(options.acme_ca.read_bytes())
    if "PRIVATE KEY" in text:
        raise ConfigError(f"--acme-ca: {options.acme_ca} contains a private key; pass only the certificate")
    if installed not in ("", text):
        raise ConfigError(f"{ACME_CA_FILE} differs from {options.acme_ca}; remove it to use the new file")
    return text


def _gateway_listeners(host: HostOptions, shared: dict[str, str]) -> list[Address]:
    return Front.of(gateway_settings(host, shared)).listeners if GATEWAY in host.nodes else []


def _check_member(roster: Roster, options: Options, host: HostOptions) -> None:
    entry = this_host(roster)
    if options.name not in ("", entry.name):
        raise ConfigError(f"--name cannot rename a host; this one is called {entry.name}")
    check_options(roster, entry, host, unpublished(DIRECTORY, host.shared))
    moved(roster, entry, host.address or entry.address, host.port or entry.port)
    _check_invitation(options.invitation)


def _check_new(options: Options, host: HostOptions) -> None:
    check_unused(DIRECTORY)
    _check_invitation(options.invitation)
    if options.invitation:
        return
    if host_files.DROP_IN.exists():
        raise Refused(
            f"this host was set up before, but {DIRECTORY.roster_file} is missing: mount its disk. If the"
            f" data is lost, use --join INVITATION, or delete {host_files.DROP_IN} to start a new cluster"
        )
    ports = port_range(host.port or DEFAULT_PORT, 1 + len(host.disks))
    system.check_ports([Address(host.bind or host.address or LOOPBACK, port) for port in ports])


def _check_invitation(invitation: str) -> None:
    if not (invitation and (keys := host_files.provided_keys())):
        return
    if ClusterKeys.load(keys).identity.public != z85.encode(Invitation.parse(invitation).cluster_key):
        raise WrongCluster(
            f"{keys} belongs to another cluster than the invitation. To give that cluster up, run `systemctl"
            f" stop {HOST}`, and move {keys.parent} and {DIRECTORY.path} away"
        )


def _check_disks(given: tuple[Path, ...], listed: tuple[Path, ...]) -> None:
    refuse_overlap([DIRECTORY.balancer, DIRECTORY.gateway, DIRECTORY.etcd, *listed])
    for path in given:
        refuse_overlap([DIRECTORY.webserver, path])
        refuse_unmounted(path)
        if not path.parent.is_dir():
            raise ConfigError(f"--disk: {path.parent} is missing: mount the disk, or create that directory")
        refuse_other_files(path)


def _check_peers(peers: str) -> None:
    try:
        with closing(EtcdAdmin(peers)) as etcd:
            etcd.members()
    except Unreachable as error:
        raise Unreachable(f"--peers: {error}. Start etcd first, or the cluster would stop") from None


def _check_copies(settings_text: str, copies: int, roster: Roster | None) -> None:
    if not system.is_active(HOST):
        if roster and len(roster.hosts) > 1 and copies == (roster.wanted_copies or max(roster.copies, 2)):
            return
        raise ConfigError(
            f"the cluster is not set to {copies} copies, and --copies changes that only on a running host;"
            " leave it out, and use it afterwards"
        )
    servers = system.status_of(settings_of(settings_text)).servers
    if (live := sum(server.state == ALIVE for server in servers)) < copies:
        raise DwsError(
            f"{copies} copies need {copies} live web servers, but the cluster has {live}, so uploads would"
            " fail; add hosts with `dws setup --join` first"
        )
    if roster and copies < roster.copies:
        raise ConfigError(
            f"--copies only raises the copies, and the cluster keeps {roster.copies}. To lower them, set"
            f" `copies` in {SYSTEM_FILE} and run: systemctl restart {HOST}"
        )
