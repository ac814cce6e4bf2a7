"""The `dws host ls` command."""

from typing import Final

import click
import msgspec

from dws.cli import exits, output
from dws.cli.gateway_reports import fetch_report
from dws.cli.hosts.connection import host_command, host_directory, open_roster
from dws.cli.session import Session
from dws.doctor.reports import Answer
from dws.host.directory import directory_of_keys
from dws.host.overview.listing import HostEntry, HostListing, listing_of
from dws.host.overview.observe import observe
from dws.protocol.urls import HOSTS_REPORT

#: The default wait for a leader is short, because the command is most needed when there is none.
_TIMEOUT: Final = "5s"


@click.command(epilog="\b\nExamples:\n  dws host ls\n  dws host ls --data /srv/dws --json\n")
@host_command
def ls(session: Session, /) -> int:
    """List the hosts, and say which failures the cluster survives.

    A star marks the leading balancer. If no balancer leads, the command still works on a host: it shows what
    the hosts report, and exits with code 4.
    """
    if session.gateway:
        _, listing = fetch_report(session, HOSTS_REPORT, Answer[HostListing])
    else:
        listing = _list_directly(session)
    if listing.error:
        output.warn(f"{output.printable(listing.error)}; showing the list that the hosts have saved")
    document = {
        "schema": 1, "hosts": msgspec.to_builtins(listing.hosts), "copies": listing.copies,
        "waiting_for": listing.waiting_for, "survives": listing.survives,
        "survives_any_host": listing.survives_any_host,
    }  # fmt: skip
    notes = [f"{entry.name}: {problem}" for entry in listing.hosts for problem in entry.problems]
    if listing.waiting_for and listing.has_leader:
        notes.append(f"Waiting for {listing.waiting_for}.")
    if listing.advice:
        notes.append(listing.advice)
    headings = ("NAME", "ADDRESS", "VERSION", "ROLES", ">DISKS", ">USED", ">METADATA", ">FREE", "HEALTH")
    table = output.table(headings, map(_row, listing.hosts))
    session.print_result(document, "\n".join((table, "", *map(output.printable, (*notes, listing.survives)))))
    return exits.OK if listing.has_leader else exits.UNREACHABLE


def _list_directly(session: Session) -> HostListing:
    if session.timeout_s is None:
        session.flags["timeout_s"] = _TIMEOUT
    with open_roster(session, on_silence=None) as store:
        directory = host_directory(session) or (directory_of_keys(session.keys) if session.keys else None)
        return listing_of(observe(store, directory.roster() if directory else None))


def _row(entry: HostEntry) -> list[str]:
    roles = ",".join(f"{role}*" if role == "balancer" and entry.is_leader else role for role in entry.roles)
    return [
        entry.name, entry.address, entry.version or "-", roles or "-", str(len(entry.disks)),
        _total([it.bytes_stored for it in entry.disks]), _total([it.metadata_bytes for it in entry.disks]),
        _total([it.bytes_free for it in entry.disks]), entry.health,
    ]  # fmt: skip


def _total(sizes: list[int | None]) -> str:
    known = [size for size in sizes if size is not None]
    return output.bytes_text(sum(known)) if known else "-"
