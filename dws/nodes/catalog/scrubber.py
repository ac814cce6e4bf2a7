"""Checks a catalog in the background, and keeps a single balancer's archive intact and short.

The scan runs in a child process. In a thread, it would compete with the event loop for the GIL.
"""

import logging
import time
from concurrent.futures import Future, wait
from math import inf
from pathlib import Path
from typing import Final

import lmdb

from dws.catalog.disk.catalog_file import UNREADABLE
from dws.catalog.disk.checks import archive_problem, check_catalog
from dws.catalog.disk.findings import damage_in
from dws.catalog.tables import DamagedCatalog
from dws.errors import DwsError
from dws.nodes.catalog.archive_upkeep import ArchiveUpkeep
from dws.runtime.background import in_background
from dws.runtime.isolation import IsolatedProcess
from dws.runtime.scheduling import give_way
from dws.stores.check_schedule import CheckSchedule

_log = logging.getLogger("dws.balancer")

#: The child is kept this long for another check.
_IDLE_S: Final = 5.0
#: After read errors for this long, the catalog is replaced like a damaged one.
_UNREADABLE_S: Final = 600.0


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
