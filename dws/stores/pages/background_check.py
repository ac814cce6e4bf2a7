"""The part of a page store's consistency check that runs while the web server already serves."""

import logging
import threading
from pathlib import Path
from typing import Final

from dws.errors import DwsError, Refused
from dws.stores.pages.consistency_check import CheckResult, walk

_log = logging.getLogger("dws.store")

#: The check waits this long, so that it does not compete with the start of the host's other processes.
_DELAY_S: Final = 3.0


class BackgroundCheck:
    """A thread that waits for the check's child process. The child ends when this process does."""

    def __init__(self, path: Path, within_s: float) -> None:
        self._path = path
        self._result: CheckResult | None = None
        self.thread = threading.Timer(_DELAY_S, self._run, [within_s])
        self.thread.name, self.thread.daemon = "dws-store-check", True

    def take_result(self) -> CheckResult | None:
        """Return the result once, after the check has ended. Raises Refused if the index looks damaged."""
        if (result := self._result) is None:
            return None
        self._result = None
        if result.fault:
            raise Refused(
                f"{self._path} may be damaged: {result.fault}. Start the server again to check the store"
            )
        _log.info("background consistency check: %s", result.text)
        return result

    def _run(self, within_s: float) -> None:
        try:
            self._result = walk(self._path, within_s, is_in_use=True)
        except (DwsError, OSError) as error:
            self._result = CheckResult(text=f"not completed, so the scrubber checks the rest: {error}")
