"""Writes a new snapshot when a single balancer's archive is missing or damaged, or is too large."""

import logging
import time
from collections.abc import Callable
from typing import Final

from dws.catalog.disk.archive import Archive
from dws.catalog.disk.catalog_store import LmdbCatalogStore
from dws.catalog.disk.checks import archive_problem, renew_snapshot
from dws.errors import Full
from dws.protocol.limits import MIB
from dws.runtime.files.store_directory import free_disk_bytes
from dws.stores.preallocation import is_out_of_space
from dws.stores.repairs import report_repair

_log = logging.getLogger("dws.balancer")

#: The log may grow to the size of the snapshot, or to this size. That bounds the time of a repair.
_LOG_MIN_BYTES: Final = 16 * MIB
#: A snapshot is also renewed if the catalog has since lost half of its size, and at least this much.
_GAIN_MIN_BYTES: Final = 4 * MIB
#: A snapshot is written only if this much disk space remains free for pages.
_LEFT_FREE_BYTES: Final = 64 * MIB
#: The pause after a snapshot has failed for lack of space, although the disk seemed to have enough.
_AFTER_FULL_S: Final = 20.0


class ArchiveUpkeep:
    """Checks and renews a store's archive. One thread at a time may maintain it."""

    def __init__(self, store: LmdbCatalogStore) -> None:
        self._store = store
        self._archive = Archive(store.path)
        self._snapshot_bytes = self._archive.snapshot.stat().st_size if self._archive.snapshot.exists() else 0
        self._copied_bytes = self._snapshot_bytes
        """The size of the catalog when the snapshot was written."""
        self._retry_at = 0.0
        self._problem = ""
        self._is_begun = len(self._archive.log_numbers()) > 1
        """True if the last snapshot was interrupted after the log had moved on to a new file."""

    @property
    def _is_missing(self) -> bool:
        return self._store.archived is None or not self._snapshot_bytes or bool(self._problem)

    def counters(self) -> dict[str, int]:
        """Return the counter `missing`, which exists only while the archive cannot restore the catalog."""
        return {"missing": 1} if self._is_missing else {}

    def needs_snapshot(self, now: float) -> bool:
        """Return True if a new snapshot is due, and fits on the disk."""
        if now < self._retry_at or not self._is_due():
            return False
        return free_disk_bytes(self._store.path) >= self._store.live_bytes + _LEFT_FREE_BYTES

    def _is_due(self) -> bool:
        if (at := self._store.archived) is None or self._is_begun or self._is_missing:
            return True
        live_bytes = self._store.live_bytes
        has_shrunk = self._copied_bytes - live_bytes > max(live_bytes, _GAIN_MIN_BYTES)
        return has_shrunk or at.offset > max(self._snapshot_bytes, _LOG_MIN_BYTES)

    def maintain_now(self) -> None:
        """Run `maintain` in this thread, so that a small catalog has an archive before its first write."""

        def write_snapshot() -> None:
            with self._store.file.rows() as rows:
                renew_snapshot(self._store.path, rows)

        self.maintain(lambda: archive_problem(self._store.path), write_snapshot)

    def maintain(self, find_problem: Callable[[], str], write_snapshot: Callable[[], None]) -> bool:
        """Check the archive, and renew it if necessary. Return True if a snapshot was written."""
        store, now = self._store, time.monotonic()
        self._problem = find_problem() if store.archived and self._snapshot_bytes else ""
        if not self.needs_snapshot(now):
            return False
        try:
            self._is_begun, self._snapshot_bytes = True, self._snapshot_bytes if store.archived else 0
            store.rotate_archive()
            self._copied_bytes = store.live_bytes
            write_snapshot()
        except (Full, OSError) as error:
            if not (isinstance(error, Full) or is_out_of_space(error, store.path)):
                raise
            _log.warning("cannot renew the second copy of the catalog in %s: %s", self._archive.path, error)
            self._retry_at = now + _AFTER_FULL_S
            return False
        if store.archived:
            self._is_begun, self._snapshot_bytes = False, self._archive.snapshot.stat().st_size
            problem, self._problem = self._problem, ""
            if problem:
                report_repair(store.path, f"the catalog's second copy was written again, because {problem}")
        return True
