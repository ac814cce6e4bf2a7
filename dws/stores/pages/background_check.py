"""Checks a page store's index while the web server serves: after a start, on suspicion, and in each scrub."""

import logging
import threading
from math import inf
from pathlib import Path
from typing import Final

from dws.errors import DwsError
from dws.stores.pages.consistency_check import CheckResult, walk
from dws.stores.pages.page_tables import IndexDamaged

_log = logging.getLogger("dws.store")

#: The check waits this long, so that it does not compete with the start of the host's other processes.
_DELAY_S: Final = 3.0
_RECENT_S: Final = 60.0
#: A check that finds nothing is followed by a pause of this many times its duration.
_PAUSE_FACTOR: Final = 30


class BackgroundCheck:
    """Runs one check at a time, in a child process that ends when this process does."""

    def __init__(self, path: Path, now: float) -> None:
        self.is_wanted = False
        self._path = path
        self._result: CheckResult | None = None
        self._began_at = now
        self._allowed_at = now + _DELAY_S

    def scrubbed(self, now: float, every_s: float) -> None:
        """Ask for a check because a scrub has ended, unless the index was checked recently."""
        self.is_wanted |= now - self._began_at >= min(every_s, _RECENT_S)

    def poll(self, now: float) -> CheckResult | None:
        """Start a check if one is due. Return each check's result once. Raises IndexDamaged."""
        if self.is_wanted and now >= self._allowed_at:
            self.is_wanted, self._began_at, self._allowed_at = False, now, inf
            threading.Thread(target=self._run, name="dws-store-check", daemon=True).start()
        if (result := self._result) is None:
            return None
        self._result, self._allowed_at = None, now + _PAUSE_FACTOR * (now - self._began_at)
        if result.fault:
            raise IndexDamaged(result.fault)
        _log.info("background consistency check: %s", result.text)
        return result

    def _run(self) -> None:
        try:
            self._result = walk(self._path, inf, is_in_use=True)
        except (DwsError, OSError) as error:
            self._result = CheckResult(text=f"not completed, so the next scrub repeats it: {error}")
