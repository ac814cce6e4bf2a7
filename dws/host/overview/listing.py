"""What `dws host ls` shows. Unlike a snapshot, it has neither the roster's invitations nor its settings."""

from msgspec import Struct

from dws.host.overview.health import health_of, is_leader, problems_of, recovery_advice, roles_of, survival
from dws.host.overview.snapshot import Snapshot
from dws.host.roster import Host
from dws.protocol.messages import DEAD, JOINING


class DiskEntry(Struct):
    """A disk in the JSON output. What is unknown is None."""

    name: str
    path: str | None
    state: str | None
    bytes_stored: int | None = None
    bytes_free: int | None = None
    metadata_bytes: int | None = None


class HostEntry(Struct):
    """A host in the JSON output."""

    name: str
    address: str
    port: int
    version: str
    roles: list[str]
    is_leader: bool
    disks: list[DiskEntry]
    health: str
    problems: list[str]
    etcd_version: str


class HostListing(Struct):
    """The hosts of a cluster. `error` says why the list is the one that the hosts have saved."""

    hosts: list[HostEntry]
    copies: int
    waiting_for: str
    survives: str
    survives_any_host: bool
    advice: str
    has_leader: bool
    error: str


def listing_of(seen: Snapshot) -> HostListing:
    verdict = survival(seen)
    return HostListing(
        [_entry(host, seen) for host in seen.roster.hosts], seen.roster.copies, seen.waiting_for,
        verdict.sentence, verdict.survives_any_host, recovery_advice(seen), seen.status is not None,
        seen.error,
    )  # fmt: skip


def _entry(host: Host, seen: Snapshot) -> HostEntry:
    report = seen.reports.get(host.id)
    return HostEntry(
        host.name, host.address, host.port, report.version if report else host.version, roles_of(host, seen),
        is_leader(host, seen), [_disk(name, host, seen) for name in host.servers], health_of(host, seen),
        problems_of(host, seen), host.etcd_version,
    )  # fmt: skip


def _disk(name: str, host: Host, seen: Snapshot) -> DiskEntry:
    path = next((it.path for it in seen.nodes_of(host) if (it.role, it.name) == ("webserver", name)), None)
    server = seen.server(name)
    if server and server.state not in (DEAD, JOINING):
        sizes = server.bytes_stored, server.bytes_free, server.metadata_bytes or None
        return DiskEntry(name, path, server.state, *sizes)
    return DiskEntry(name, path, server.state if server else None)
