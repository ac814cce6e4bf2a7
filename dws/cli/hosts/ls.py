"""The `dws host ls` command."""

from typing import Final

import click
import msgspec

from dws.cli import exits, output
from dws.cli.hosts.connection import host_command, host_directory, open_roster
from dws.cli.session import Session
from dws.host.directory import directory_of_keys
from dws.host.overview.health import health_of, is_leader, problems_of, recovery_advice, roles_of
from dws.host.overview.observe import observe
from dws.host.overview.snapshot import Snapshot
from dws.host.overview.survival import survival
from dws.host.roster import Host
from dws.protocol.messages import DEAD, JOINING

#: The default wait for a leader is short, because the command is most needed when there is none.
_TIMEOUT: Final = "5s"


class _Disk(msgspec.Struct):
    """A disk in the JSON output. What is unknown is None."""

    name: str
    path: str | None
    state: str | None
    bytes_stored: int | None = None
    bytes_free: int | None = None


class _Entry(msgspec.Struct):
    """A host in the JSON output."""

    name: str
    address: str
    port: int
    version: str
    roles: list[str]
    is_leader: bool
    disks: list[_Disk]
    health: str
    problems: list[str]
    etcd_version: str


@click.command(epilog="\b\nExamples:\n  dws host ls\n  dws host ls --data /srv/dws --json\n")
@host_command
def ls(session: Session, /) -> int:
    """List the hosts, and say which failures the cluster survives.

    A star marks the leading balancer. If no balancer leads, the command still works on a host: it shows what
    the hosts report, and exits with code 4.
    """
    if session.timeout_s is None:
        session.flags["timeout_s"] = _TIMEOUT
    with open_roster(session, on_silence=None) as store:
        directory = host_directory(session) or (directory_of_keys(session.keys) if session.keys else None)
        seen = observe(store, directory.roster() if directory else None)
    if seen.error:
        output.warn(f"{output.printable(seen.error)}; showing the list that the hosts have saved")
    entries, verdict = [_entry(host, seen) for host in seen.roster.hosts], survival(seen)
    document = {
        "schema": 1, "hosts": msgspec.to_builtins(entries), "copies": seen.roster.copies,
        "waiting_for": seen.waiting_for, "survives": verdict.sentence,
        "survives_any_host": verdict.survives_any_host,
    }  # fmt: skip
    notes = [f"{entry.name}: {problem}" for entry in entries for problem in entry.problems]
    if seen.waiting_for and seen.status:
        notes.append(f"Waiting for {seen.waiting_for}.")
    if advice := recovery_advice(seen):
        notes.append(advice)
    headings = ("NAME", "ADDRESS", "VERSION", "ROLES", ">DISKS", ">USED", ">FREE", "HEALTH")
    table = output.table(headings, map(_row, entries))
    session.print_result(document, "\n".join((table, "", *map(output.printable, (*notes, verdict.sentence)))))
    return exits.OK if seen.status else exits.UNREACHABLE


def _entry(host: Host, seen: Snapshot) -> _Entry:
    report = seen.reports.get(host.id)
    return _Entry(
        host.name, host.address, host.port, report.version if report else host.version, roles_of(host, seen),
        is_leader(host, seen), [_disk(name, host, seen) for name in host.servers], health_of(host, seen),
        problems_of(host, seen), host.etcd_version,
    )  # fmt: skip


def _disk(name: str, host: Host, seen: Snapshot) -> _Disk:
    path = next((it.path for it in seen.nodes_of(host) if (it.role, it.name) == ("webserver", name)), None)
    server = seen.server(name)
    if server and server.state not in (DEAD, JOINING):
        return _Disk(name, path, server.state, server.bytes_stored, server.bytes_free)
    return _Disk(name, path, server.state if server else None)


def _row(entry: _Entry) -> list[str]:
    roles = ",".join(f"{role}*" if role == "balancer" and entry.is_leader else role for role in entry.roles)
    return [
        entry.name, entry.address, entry.version or "-", roles or "-", str(len(entry.disks)),
        _total([it.bytes_stored for it in entry.disks]), _total([it.bytes_free for it in entry.disks]),
        entry.health,
    ]  # fmt: skip


def _total(sizes: list[int | None]) -> str:
    known = [size for size in sizes if size is not None]
    return output.bytes_text(sum(known)) if known else "-"
