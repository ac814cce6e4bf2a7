"""What an HTTP process served of a web server's pages, told to that server once a second.

What lives here: one server's tally on its way there. What must not: counting (tally.py),
and what the server does with it. So visits by HTTP count in its load and among its most
visited pages, each exactly once.
"""

import logging
import secrets
import time
from typing import Any, Final

from dws.errors import DwsError, Unreachable
from dws.http.tally import Tally
from dws.messages import Counted
from dws.nodes.loop_calls import LoopCalls

_log = logging.getLogger(__name__)

_TIMEOUT_S: Final = 2.0


class Reporter:
    """endpoint: the web server's ROUTER. number: as the balancer knows it; -1 before it has answered."""

    def __init__(self, calls: LoopCalls, endpoint: str) -> None:
        self.endpoint = endpoint
        self.tally = Tally(secrets.token_bytes(16))
        self.number = -1
        self.answered_at = float("-inf")
        self._calls = calls
        self._is_reporting = False

    def report(self) -> None:
        """Tell what came since the last time, unless that is still on its way."""
        if self._is_reporting:
            return
        report = self.tally.report()

        def answered(answer: Any) -> None:
            self._is_reporting = False
            if isinstance(answer, Counted):
                self.answered_at = time.monotonic()
                self.number = answer.number
                if self.tally.counted(report):
                    self.report()
            elif isinstance(answer, DwsError) and not isinstance(answer, Unreachable):
                _log.warning("a report of visits was refused: %s", answer)

        try:
            self._calls.call(self.endpoint, report, _TIMEOUT_S, answered)
            self._is_reporting = True
        except Unreachable as error:
            _log.warning("cannot report visits: %s", error)
