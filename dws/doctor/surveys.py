"""Runs each of doctor's checks on a thread, so that a slow or failed one does not hide the others."""

import logging
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from math import inf
from typing import Final

from dws.doctor.rules.findings import Finding, is_unchecked, notice
from dws.errors import DwsError

_log = logging.getLogger("dws.doctor")

#: The nodes use less CPU time to answer a check than the check uses itself.
COST_FACTOR: Final = 2.0
#: On Windows, Ctrl-C does not interrupt a wait.
_WAIT_STEP_S: Final = 0.5


def carried_over(earlier: Iterable[Finding], found: Sequence[Finding]) -> list[Finding]:
    """Return `found`, and those of a check's earlier findings that it could not examine this time."""
    # A notice about one site names its folder. Any other notice may concern every finding.
    gaps = tuple(it.where if it.where.endswith("/") else "" for it in found if is_unchecked(it))
    renewed = {(it.code, it.where) for it in found}
    kept = (it for it in earlier if it.where.startswith(gaps) and not is_unchecked(it))
    return [*found, *(it for it in kept if (it.code, it.where) not in renewed)]


class Survey:
    """The last findings of one check, and the only thread that runs it.

    Args:
        code: The code of the notice that `subject` could not be checked.
    """

    def __init__(self, code: str, subject: str) -> None:
        self._code, self._subject = code, subject
        self._thread: threading.Thread | None = None
        self._logged_error = ""
        self.found: list[Finding] = []

    @property
    def is_running(self) -> bool:
        return self._thread is not None and self._thread.is_alive()

    def start(self, check: Callable[[], Iterable[Finding]]) -> None:
        """Start the check, unless its last run has not ended."""
        if not self.is_running:
            self._thread = threading.Thread(target=self._run, args=(check,), name="dws-doctor", daemon=True)
            self._thread.start()

    def wait(self, deadline: float) -> list[Finding]:
        """Return the new findings, or at the deadline the earlier ones with a notice."""
        while self._thread and self.is_running and (left_s := deadline - time.monotonic()) > 0:
            self._thread.join(min(left_s, _WAIT_STEP_S))
        return self._while_running() if self.is_running else self.found

    def _while_running(self) -> list[Finding]:
        return carried_over(self.found, [self._unchecked("the check has not finished yet")])

    def _run(self, check: Callable[[], Iterable[Finding]]) -> None:
        found: list[Finding] = []
        try:
            found += check()
        except (DwsError, OSError) as error:
            found.append(self._unchecked(str(error)))
        except Exception as error:
            found.append(self._unchecked(repr(error)))
            if self._logged_error != type(error).__name__:
                self._logged_error = type(error).__name__
                _log.exception("%s could not be checked", self._subject)
        self.found = carried_over(self.found, found)

    def _unchecked(self, reason: str) -> Finding:
        text = f"{self._subject} could not be checked: {reason}"
        return notice(self._code, "cluster", text, "run `dws doctor` again")


class Scan(Survey):
    """A survey whose cost grows with the cluster. Its findings stay valid until the next run has ended."""

    _has_ended = False

    def _while_running(self) -> list[Finding]:
        return self.found if self._has_ended else super()._while_running()

    def _run(self, check: Callable[[], Iterable[Finding]]) -> None:
        super()._run(check)
        self._has_ended = True


class CpuBudget:
    """Spaces out the runs of a check, so that it takes at most `share` of a core in the whole cluster."""

    def __init__(self, share: float) -> None:
        self._share = share
        self._due_at = -inf

    @property
    def is_due(self) -> bool:
        return time.monotonic() >= self._due_at

    def charge(self, own_s: float, remote_s: float = 0.0) -> None:
        """Account for a run's CPU time. `remote_s` is work of the nodes that does not grow with `own_s`."""
        self._due_at = time.monotonic() + (COST_FACTOR * own_s + remote_s) / self._share
