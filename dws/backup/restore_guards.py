"""Compares a backup's guards (dws/access/exposure.py) with the cluster's, so that a restore exposes nothing.

A guard may be damaged or expired in the backup, lie outside the restored prefix, or differ in the cluster.
"""

from collections.abc import Iterable

from dws.access.exposure import Guards, Transition, guarded_prefix, may_protect
from dws.backup.base.manifest import BackupEntry
from dws.backup.restore_plan import Outcome, PlannedRestore, RestoreJob
from dws.bulk.undo.publication import opened_paths
from dws.errors import IntegrityError, NotFound, Unavailable
from dws.protocol.names import RESERVATIONS_PREFIX, is_below
from dws.protocol.releases import SiteState, blob_name
from dws.sdk.client import calls_of
from dws.sdk.transport.thread_runner import complete


class GuardCheck:
    """The guards of a backup that matter to a restore, and what the cluster has in their place."""

    def __init__(self, job: RestoreJob, guards: Iterable[BackupEntry]) -> None:
        self._job = job
        self._saved: dict[str, bytes | None] = {}
        self._live: dict[str, bytes | None] = {}
        entries = [] if job.allow_public else [it for it in guards if self._matters(guarded_prefix(it.name))]
        for entry, page in zip(entries, job.client.stat([it.name for it in entries]), strict=True):
            name, content = entry.name, self._read_saved(entry)
            if page and page.record.digest.hex() == entry.digest:
                self._live[name] = content
            elif page:
                self._read_live(name)
            self._saved[name] = content
        self.begin_stage()

    def _matters(self, folder: str) -> bool:
        return self._job.is_wanted(folder) or any(is_below(it, folder) for it in self._job.prefixes)

    def _read_saved(self, entry: BackupEntry) -> bytes | None:
        try:
            return self._job.archive.read(entry.digest)
        except IntegrityError:
            return None

    def _read_live(self, name: str) -> None:
        try:
            self._live[name] = self._job.client.get(name)
        except NotFound:
            return
        except (Unavailable, IntegrityError):
            self._live[name] = None

    def note(self, page: PlannedRestore) -> None:
        """Take account of a page's outcome, from the next stage on."""
        if page.entry.name in self._saved and page.action == Outcome.STORE and page.entry.is_current:
            self._live[page.entry.name] = self._saved[page.entry.name]

    def begin_stage(self) -> None:
        missing = self._saved.keys() - self._live.keys()
        self._missing_markers = sorted(name for name in missing if name.startswith(RESERVATIONS_PREFIX))
        is_same = self._saved == self._live
        self._transition = None if is_same else Transition(Guards(self._saved), Guards(self._live))

    def lost_guard(self, name: str) -> str:
        """Return the guard that protected a page in the backup and would not do so here, or ""."""
        if self._transition is None:
            return ""
        markers = (marker for marker in self._missing_markers if may_protect(marker, name))
        return self._transition.lost_guard(name) or next(markers, "")

    def opened_by(self, site: str, state: SiteState) -> str:
        """Return a page that would lose its password if a site got this list of releases, or ""."""
        job = self._job

        async def read(digest: bytes) -> bytes:
            try:
                return job.archive.read(digest.hex())
            except IntegrityError:
                return job.client.get(blob_name(site, digest))

        try:
            paths = (
                []
                if job.allow_public
                else complete(opened_paths(calls_of(job.client), site, state, {}, read))
            )
        except NotFound:
            return ""  # The restore never activates an incomplete release, and reports that itself.
        return site + paths[0] if paths else ""

    def exposed_by(self, guard: str) -> str:
        """Return a page that overwriting a guard would expose, and that is not as in the backup, or ""."""
        if not self._job.overwrite or guard not in self._live or self._live[guard] == self._saved[guard]:
            return ""
        change = Transition(Guards(self._live), Guards(self._live | {guard: self._saved[guard]}))
        records = self._job.client.list(guarded_prefix(guard))
        exposed = {record.name: record.digest.hex() for record in records if change.exposes(record.name)}
        for entry in self._job.archive.entries(self._job.backup) if exposed else ():
            is_planned = self._job.dry_run and self._job.is_wanted(entry.name)
            if is_planned or exposed.get(entry.name) == entry.digest:
                exposed.pop(entry.name, None)
        return min(exposed, default="")
