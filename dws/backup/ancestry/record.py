"""The page with a cluster's lineage. It has only user metadata, so it can be written on full disks."""

import secrets
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import msgspec
from msgspec.structs import replace

from dws.backup.ancestry.rules import MARK_BYTES, Lineage, Origin
from dws.backup.base.interface import Backups, Reporter
from dws.backup.base.manifest import Position
from dws.errors import Conflict, DwsError, NotAllowed
from dws.protocol.messages import ABSENT, ClusterStatus
from dws.sdk.audited import RecordWrite, write_records, write_status
from dws.sdk.client import Client
from dws.tenancy.audit import AuditEntry
from dws.tenancy.records.backup_results import LINEAGE_PAGE
from dws.tenancy.records.backup_schedule import SCHEDULE_PAGE, schedule_of
from dws.tenancy.records.opaque import BACKUP_DEFAULTS

_ATTEMPTS: Final = 5
_WRITE_TIMEOUT_S: Final = 15.0


def read_lineage(client: Client) -> tuple[Lineage, Position]:
    """Return the cluster's lineage and its current position."""
    lineage, _, status = _read(client)
    return lineage, lineage.position(status.epoch, status.run_id, status.decision)


def add_mark(client: Client, reporter: Reporter) -> Position:
    """Store a new mark if that is possible, and return the position for a backup that is listed in full."""
    mark = secrets.token_hex(MARK_BYTES)
    _change_if_possible(client, lambda it: it.with_mark(mark), reporter, "this backup")
    return read_lineage(client)[1]


def note_restore(client: Client, archive: Backups, backup: str, reporter: Reporter) -> None:
    """Remember that the cluster has all of another cluster's backup, so that it may replace that cluster."""
    origin, cluster = Origin(backup, archive.cluster(backup), None), client.status().cluster
    [page] = client.stat([SCHEDULE_PAGE])
    # With a schedule, the next run would take the target over before anybody is asked or warned.
    if origin.cluster != cluster.hex() and schedule_of(page.record if page else None, cluster) is None:
        _change_if_possible(client, lambda it: replace(it, restored=origin.id), reporter, "this restore")


def take_over(client: Client, target: str, origin: Origin) -> None:
    """Let the cluster continue after this backup, but after no later one. This needs the admin role."""
    entry = AuditEntry(time.time(), "", "backup take-over", target, f"after backup {origin.backup}")
    _change(client, lambda it: it.with_takeover(origin), entry)


def _change_if_possible(
    client: Client, edit: Callable[[Lineage], Lineage], reporter: Reporter, event: str
) -> None:
    try:
        _change(client, edit)
    except DwsError as error:
        if not isinstance(error, NotAllowed):  # a key without the admin role is normal
            reporter.warn(f"the cluster could not add {event} to the ancestry of its backups: {error}")


def _read(client: Client) -> tuple[Lineage, int, ClusterStatus]:
    """Return the lineage, the version of its page, and a status that is at least as new."""
    [page], status = client.stat([LINEAGE_PAGE]), client.status()
    empty = Lineage(status.cluster.hex())
    if page is None:
        return empty, ABSENT, status
    try:
        found = msgspec.json.decode(page.record.extra.get(BACKUP_DEFAULTS.entry, ""), type=Lineage)
    except msgspec.DecodeError:
        found = empty  # the cluster then counts as behind, and a takeover replaces the page
    # A restore before 0.5.0 may have left another cluster's page here.
    return found if found.cluster == empty.cluster else empty, page.record.version, status


def _change(client: Client, edit: Callable[[Lineage], Lineage], entry: AuditEntry | None = None) -> None:
    for _ in range(_ATTEMPTS):
        before, version, _ = _read(client)
        lineage = edit(before)
        write = RecordWrite(LINEAGE_PAGE, lineage, BACKUP_DEFAULTS.extra_of(lineage), version)
        with suppress(Conflict):
            if entry:
                client.internal.run(write_records, [write], entry)
            else:
                client.internal.run(write_status, write, _WRITE_TIMEOUT_S)
            return
    raise Conflict(f"other backups changed {LINEAGE_PAGE} first, {_ATTEMPTS} times in a row; try again")
