"""Compares a running cluster with the backups in a target, and refuses a cluster that may not write there."""

import socket
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from dws.backup.ancestry.record import read_lineage
from dws.backup.ancestry.rules import Origin, Verdict, judge
from dws.backup.base.interface import Backups, BackupWriter, DamagedManifest, Reporter
from dws.backup.base.manifest import CONTENT_KINDS, Dispute, Takeover
from dws.backup.base.retention import Retention
from dws.errors import Conflict, DwsError, IntegrityError
from dws.primitives.stored_times import DOWNTIME_MAX_S, is_misdated
from dws.protocol.temporary_pages import is_temporary
from dws.runtime.spill import difference
from dws.sdk.client import Client

#: For this long after a takeover, pruning spares all earlier backups.
SPARED_DAYS: Final = 30
#: A dispute casts doubt on the backups of this many following days. Each refusal renews it.
_DISPUTED_DAYS: Final = 8
_DAY_S: Final = 86_400

_CAUSES: Final = {
    Verdict.BEHIND: "this cluster is behind {backup}, which happens after a machine is cloned or rolled back",
    Verdict.DIVERGED: "another copy of this cluster, such as a cloned machine, made {backup}",
    Verdict.FOREIGN: "another cluster made {backup}",
    Verdict.RESTORED: "this cluster was restored from {backup}, which another cluster made",
}


class Standing(Struct, frozen=True):
    """How a cluster relates to a target.

    Attributes:
        newest: The origin of the newest readable backup, or None if there is none.
        takeover: The latest change of the cluster that writes to the target, which may be happening now.
    """

    target: str
    verdict: Verdict = Verdict.CONTINUES
    newest: Origin | None = None
    takeover: Takeover | None = None

    @property
    def cause(self) -> str:
        """Why the target is not simply this cluster's, or ""."""
        backup = f"backup {self.newest.backup} in {self.target}" if self.newest else ""
        return _CAUSES.get(self.verdict, "").format(backup=backup)

    def check(self, command: str) -> None:
        """Raise Conflict unless the cluster may write and prune. `command` must accept --take-over."""
        if not self.verdict.may_write:
            raise Conflict(
                f"{self.cause}; no backup was made or deleted. If this is the real cluster, stop any other,"
                f" and run `{command} --take-over`. If not, remove its alerts, and turn its backups off or"
                " use another target"
            )

    def sparing(self, keep: Retention, now: float) -> Retention:
        """Return a retention that also keeps the backups from before a recent takeover."""
        if self.takeover and now < self.takeover.at + SPARED_DAYS * _DAY_S:
            return replace(keep, all_until=self.takeover.after)
        return keep


def standing_of(client: Client, archive: Backups) -> Standing:
    """Compare a cluster with a target. Raise StoreError if it is impossible to tell whose target it is."""
    newest, takeover = _newest_origin(archive)
    if newest is None:
        return Standing(archive.location)
    verdict = judge(*read_lineage(client), newest)
    if verdict is not Verdict.CONTINUES:
        takeover = Takeover(archive.chosen(), time.time())
    elif takeover and _must_restart(takeover.at, SPARED_DAYS, archive):
        takeover = replace(takeover, at=time.time())
    return Standing(archive.location, verdict, newest, takeover)


def admit(client: Client, archive: BackupWriter, reporter: Reporter, command: str) -> Standing:
    """Return the standing of a cluster that is about to back up, or raise Conflict.

    A clone may have backed up first. A refused cluster with unsaved pages therefore leaves a note in the
    target, which is all that a recovery can see.
    """
    standing = standing_of(client, archive)
    if standing.newest and not standing.verdict.may_write:
        try:
            if pages := _count_unsaved(client, archive, standing.newest):
                # This host's clock may be behind, which must not shorten the dispute.
                at = max(time.time(), archive.time_of(standing.newest.backup).timestamp())
                archive.set_dispute(Dispute(standing.newest.backup, at, socket.gethostname(), pages))
        except (DwsError, OSError) as error:
            reporter.warn(f"a recovery will not know that this cluster was refused: {error}")
    standing.check(command)
    try:
        dispute = archive.dispute() if standing.newest else None
        if dispute and _must_restart(dispute.at, _DISPUTED_DAYS, archive):
            archive.set_dispute(replace(dispute, at=time.time()))
    except (DwsError, OSError) as error:
        reporter.warn(f"cannot check the date of the target's note about a refused cluster: {error}")
    return standing


def _must_restart(began_at: float, days: int, archive: Backups) -> bool:
    """Return True if a period must start again, because the clock made a large jump during it.

    Both directions have the same limit. If a wrong clock restarts a period, its correction therefore restarts
    the period again, and does not end it early.
    """
    now, last = time.time(), archive.time_of(archive.chosen()).timestamp()
    has_jumped = is_misdated(began_at, now, DOWNTIME_MAX_S) or is_misdated(now, last, DOWNTIME_MAX_S)
    return has_jumped and last < began_at + days * _DAY_S


def describe_dispute(archive: Backups) -> str:
    """Return a message if the newest backup may be that of a clone, or else ""."""
    if (dispute := archive.dispute()) is None:
        return ""
    backup, (_, takeover) = archive.chosen(), _newest_origin(archive)
    is_settled = takeover is not None and takeover.after >= dispute.backup
    if is_settled or archive.time_of(backup).timestamp() > dispute.at + _DISPUTED_DAYS * _DAY_S:
        return ""
    return (
        f"backup {backup} may come from a clone or a rehearsal: at"
        f" {datetime.fromtimestamp(dispute.at, UTC):%F %R} UTC, a backup of another copy of the cluster was"
        f" refused on {dispute.host!r}, and {dispute.pages:,} of that copy's files were not saved"
    )


def _origins(archive: Backups) -> Iterator[tuple[Origin, Takeover | None]]:
    """Yield the origin and the last takeover of each readable backup, newest first."""
    for backup in reversed(archive.backups()):
        try:
            cluster, end = archive.cluster(backup), archive.end(backup)
        except (IntegrityError, DamagedManifest):
            continue  # the backup's own checks report damage, which must not prevent a new backup
        yield Origin(backup, cluster, end.position), end.takeover


def _newest_origin(archive: Backups) -> tuple[Origin | None, Takeover | None]:
    """Return the first of `_origins`. An older release's backup inherits the ancestry of its predecessors."""
    newest = None
    for origin, takeover in _origins(archive):
        newest = newest or origin
        if origin.cluster != newest.cluster:
            break
        if origin.position:
            return replace(newest, position=origin.position), takeover
    return newest, None


def _count_unsaved(client: Client, archive: Backups, newest: Origin) -> int:
    """Count the pages that are neither in the newest backup nor in the cluster's own last one.

    A cluster that has never had anything to do with the target has none.
    """
    lineage, now = read_lineage(client)
    own = next((it for it, _ in _origins(archive) if judge(lineage, now, it) is Verdict.CONTINUES), newest)
    if own.cluster != lineage.cluster:
        return 0
    entries = (entry for backup in {own.backup, newest.backup} for entry in archive.entries(backup))
    saved = (f"{it.name} {it.digest}" for it in entries)
    pages = (it for it in client.list("/", kinds=CONTENT_KINDS) if not is_temporary(it.name))
    return len(difference((f"{it.name} {it.digest.hex()}" for it in pages), saved))
