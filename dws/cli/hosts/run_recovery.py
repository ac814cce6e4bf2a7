"""Runs a recovery beside the agent of `dws host run`, whose main thread supervises the nodes."""

import logging
import threading
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from dws.cli import output
from dws.cli.hosts.from_backup import report_recovered
from dws.sdk.client import Progress

if TYPE_CHECKING:
    from dws.backup.recovery.plan import RecoveryPlan

_log = logging.getLogger("dws.host")

_PROGRESS_INTERVAL_S: Final = 10.0


class RecoveryThread(threading.Thread):
    """Completes a recovery. If that fails, it keeps the exception in `error` and calls `stop_host`."""

    def __init__(self, plan: "RecoveryPlan", stop_host: Callable[[], None]) -> None:
        super().__init__(name="dws-recovery", daemon=True)
        self._plan = plan
        self._stop_host = stop_host
        self.error: Exception | None = None

    def run(self) -> None:
        try:
            # Other hosts do not load the restore, which would add to their memory use.
            from dws.backup.recovery.completion import complete

            complete(self._plan, _LogReporter())
        except Exception as error:
            self.error = error
            self._stop_host()
        else:
            report_recovered(self._plan)


class _LogReporter:
    """Writes the progress to the host's log. A progress bar would be mixed up with the nodes' output."""

    def __init__(self) -> None:
        self.begin("recovery")

    def begin(self, label: str, total: int = 0, total_bytes: int = 0, *, unit: str = "page") -> None:
        self._label, self._total = label, output.counted(total, unit)
        self._done, self._logged_at = 0, time.monotonic()

    def advance(self, items: int = 1, size_bytes: int = 0) -> None:
        self._done += items
        if time.monotonic() >= self._logged_at + _PROGRESS_INTERVAL_S:
            self._logged_at = time.monotonic()
            self.say(f"{self._label}: {self._done:,} of {self._total}")

    def __call__(self, update: Progress) -> None:
        self.advance(0)

    def say(self, text: str) -> None:
        _log.info(output.printable(text))

    def warn(self, text: str) -> None:
        _log.warning(output.printable(text))
