"""The `dws host ls` command."""

import click
import msgspec

from dws.cli import exits, output
from dws.cli.gateway_reports import fetch_report
from dws.cli.hosts.connection import host_command, observed
from dws.cli.session import Session
from dws.doctor.reports import Answer
from dws.host.overview.listing import HostEntry, HostListing, listing_of
from dws.protocol.urls import HOSTS_REPORT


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
        with observed(session) as (_, seen):
            listing = listing_of(seen)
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
