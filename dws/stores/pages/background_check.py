"""Checks a page store's index while the web server serves: regularly, and whenever damage is suspected."""

import logging
from concurrent.futures import Future
from math import inf
from pathlib import Path
from typing import Final

from dws.errors import DwsError
from dws.protocol.config import Config
from dws.runtime.background import in_background
from dws.stores.check_schedule import CheckSchedule
from dws.stores.pages.consistency_check import CheckResult, walk
from dws.stores.pages.page_tables import IndexDamaged

_log = logging.getLogger("dws.store")

#: The check waits this long, so that it does not compete with the start of the host's other processes.
_DELAY_S: Final = 3.0


class BackgroundCheck:
    """Runs the checks that `schedule` asks for, each in a child process that ends when this process does."""

    def __init__(self, path: Path, config: Config, now: float) -> None:
        self.schedule = CheckSchedule(config, now + _DELAY_S, is_checked=True)
        self._path = path
        self._running: Future[CheckResult] | None = None
        self._began_at = now

    def poll(self, now: float) -> CheckResult | None:
        """Start a check if one is due. Return each check's result once. Raises IndexDamaged."""
        if self._running is None and self.schedule.begins(now):
            self._began_at = now
            self._running = in_background(lambda: walk(self._path, inf, is_in_use=True), "dws-store-check")
        if self._running is None or not self._running.done():
            return None
        done, self._running = self._running, None
        self.schedule.ended(now, now - self._began_at, has_passed=done.exception() is None)
        try:
            result = done.result()
        except DwsError as error:
            _log.warning("cannot finish the check of the index, which will be repeated: %s", error)
            return None
        if result.fault:
            raise IndexDamaged(result.fault)
        _log.info("background consistency check: %s", result.text)
        return result
