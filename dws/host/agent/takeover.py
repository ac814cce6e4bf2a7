"""The record that this host has taken over the only balancer's catalog, so that its balancer may start."""

from pathlib import Path

from dws.host.directory import HostDirectory
from dws.host.roster import Host, Roster
from dws.runtime.files.atomic_files import write_atomic


def awaits_catalog(directory: HostDirectory, roster: Roster, host: Host) -> bool:
    """Return True if this host is the roster's successor, and has yet to receive the catalog."""
    successor = roster.successor
    return successor is not None and successor.id == host.id and not _record(directory, roster).exists()


def record_takeover(directory: HostDirectory, roster: Roster) -> None:
    write_atomic(_record(directory, roster), "This host has received the catalog from another host.\n")


def _record(directory: HostDirectory, roster: Roster) -> Path:
    assert roster.succession is not None
    return directory.balancer / f"succession-{roster.succession.generation}"
