"""Checks a catalog at the start and in the background, and repairs a damaged catalog or archive.

The background scan runs in a child process. In a thread, it would compete with the event loop for the GIL.
"""

import logging
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import closing
from math import inf
from pathlib import Path
from typing import Final

import lmdb

from dws.catalog.disk import freshness
from dws.catalog.disk.archive import REBUILD_COST, Archive
from dws.catalog.disk.catalog_file import UNREADABLE
from dws.catalog.disk.catalog_store import LmdbCatalogStore
from dws.catalog.disk.checks import (
    archive_problem,
    check_at_start,
    check_catalog,
    renew_snapshot,
    repair_from_archive,
    repair_from_rows,
)
from dws.catalog.disk.findings import clear_findings, damage_at, damage_in, finding, record_finding
from dws.catalog.tables import DamagedCatalog
from dws.errors import DwsError, Full, Refused
from dws.protocol.limits import MIB
from dws.runtime.background import in_background
from dws.runtime.files.store_directory import DirectoryLock, free_disk_bytes
from dws.runtime.isolation import IsolatedProcess
from dws.runtime.scheduling import give_way
from dws.stores.check_schedule import CheckSchedule
from dws.stores.lmdb_space import is_out_of_space
from dws.stores.repairs import report_repair

_log = logging.getLogger("dws.balancer")

#: The child is kept this long for another check.
_IDLE_S: Final = 5.0
#: After read errors for this long, the catalog is replaced like a damaged one.
_UNREADABLE_S: Final = 600.0

#: The log may grow to the size of the snapshot, or to this size. That bounds the time of a repair.
_LOG_MIN_BYTES: Final = 16 * MIB
#: A snapshot is also renewed if the catalog has since lost half of its size, and at least this much.
_GAIN_MIN_BYTES: Final = 4 * MIB
#: A snapshot is written only if this much disk space remains free for pages.
_LEFT_FREE_BYTES: Final = 64 * MIB
#: The pause after a snapshot has failed for lack of space, although the disk seemed to have enough.
_AFTER_FULL_S: Final = 20.0


def repair_if_damaged(directory: Path, copy_from_leader: Callable[[], bool] | None = None) -> None:
    """Repair a damaged catalog, or raise Refused.

    `copy_from_leader` downloads the leader's catalog, and returns False if no other balancer leads.
    """
    with closing(DirectoryLock(directory)):
        if (reason := finding(directory)) in ("", UNREADABLE):
            reason = _check(directory, was_unreadable=bool(reason))
        if not reason:
            clear_findings(directory)
            return
        if reason != UNREADABLE:
            freshness.revoke(directory)
    _log.warning("repairing the catalog in %s: %s", directory, reason)
    if repair_from_archive(directory):
        source = "its snapshot and the decisions since"
    elif copy_from_leader is not None and copy_from_leader():
        source = "the leading balancer"
    elif repair_from_rows(directory):
        source = "its own records"
    else:
        remedy = (
            "Start the other balancers. If they are lost, run this one alone, once with --rebuild"
            if copy_from_leader
            else "If the cluster has a second host, run `dws host recover` there. Otherwise start once with"
            " --rebuild"
        )
        text = f"the catalog in {directory} is damaged, and no intact copy is available"
        if reason == UNREADABLE:
            text = f"cannot read the catalog in {directory}, and no intact copy is available"
            remedy = f"The balancer starts again when the disk's errors end. If they do not end: {remedy}"
        raise Refused(f"{text}. {remedy}. {REBUILD_COST}")
    report_repair(directory, f"the catalog was restored from {source} ({reason})")


def _check(directory: Path, *, was_unreadable: bool) -> str:
    try:
        if was_unreadable:
            with closing(IsolatedProcess()) as child:
                child.call(check_at_start, directory, is_full=True)
        else:
            check_at_start(directory)
    except (DwsError, lmdb.Error) as error:
        if not (reason := damage_at(directory, error)):
            raise
        record_finding(directory, reason)
        return reason
    return ""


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


class CatalogScrubber:
    """Runs the checks that `schedule` asks for. One thread calls all methods."""

    def __init__(self, directory: Path, schedule: CheckSchedule, upkeep: ArchiveUpkeep | None = None) -> None:
        self.schedule = schedule
        self._directory = directory
        self._upkeep = upkeep
        self._child: IsolatedProcess | None = None
        self._running: Future[float] | None = None
        self._began_at = self._ended_at = 0.0
        self._unreadable_at = inf

    def poll(self, now: float) -> bool:
        """Return True when a requested check has passed. Raises an error that `damage_in` recognizes."""
        try:
            if self._running is None:
                self._begin_if_due(now)
            elif self._running.done():
                done, self._running, self._ended_at = self._running, None, now
                took_s, self._unreadable_at = done.result(), inf
                return self.schedule.ended(now, took_s, has_passed=True)
        except (DwsError, OSError, lmdb.Error) as error:
            # A truncated file also causes SIGBUS, so a crash is not waited out.
            if isinstance(error, DamagedCatalog) and str(error) == UNREADABLE:
                self._unreadable_at = min(self._unreadable_at, now)
                if now >= self._unreadable_at + _UNREADABLE_S:
                    raise
            elif damage_in(error):
                raise
            _log.warning("cannot finish the check of the catalog, which will be repeated: %s", error)
            self.close()
            self.schedule.ended(now, now - self._began_at, has_passed=False)
        return False

    def close(self) -> None:
        if self._child is not None:
            self._child.kill()
            if self._running is not None:
                wait([self._running])
            self._child.close()
        self._child = self._running = None

    def _begin_if_due(self, now: float) -> None:
        if self.schedule.begins(now, needs_snapshot=bool(self._upkeep and self._upkeep.needs_snapshot(now))):
            self._began_at, is_new = now, self._child is None
            child = self._child = self._child or IsolatedProcess()
            self._running = in_background(lambda: self._check(child, is_new), "dws-catalog-check")
        elif now >= self._ended_at + _IDLE_S:
            self.close()

    def _check(self, child: IsolatedProcess, is_new: bool) -> float:
        """Return the time that the check took, without the start of the child."""
        if is_new:
            child.call(prepare_child)
        began_at, directory = time.monotonic(), self._directory
        # Writing a snapshot includes a full check.
        is_checked = self._upkeep is not None and self._upkeep.maintain(
            lambda: child.call(archive_problem, directory),
            lambda: child.call(check_catalog, directory, renews_archive=True),
        )
        if not is_checked:
            child.call(check_catalog, directory)
        return time.monotonic() - began_at


def prepare_child() -> None:
    """Lower the child's priority. Calling a function of this module also loads the code of the checks."""
    give_way()
