"""Reports HTTP request counts to a web server once a second. A resent report is not counted twice."""

import logging
import secrets
import time
from typing import Final

from dws.errors import DwsError, Unreachable
from dws.protocol.messages import Counted
from dws.sdk.transport.asyncio_rpc import LoopCalls
from dws.web.monitoring.counters import VisitCounter

_log = logging.getLogger("dws.http.reports")

_TIMEOUT_S: Final = 2.0


class VisitReporter:
    """A sender of HTTP request counts to one web server. `number` is the server's ID, -1 until it replies."""

    def __init__(self, calls: LoopCalls, endpoint: str) -> None:
        self.endpoint = endpoint
        self.tally = VisitCounter(secrets.token_bytes(16))
        self.number = -1
        self.answered_at = float("-inf")
        self._calls = calls
        self._is_reporting = False

    def report(self) -> None:
        """Send the latest request counts to the web server, unless an earlier report awaits its reply."""
        if self._is_reporting:
            return
        report = self.tally.report()

        def on_reply(reply: object) -> None:
            self._is_reporting = False
            if isinstance(reply, Counted):
                self.answered_at = time.monotonic()
                self.number = reply.number
                if self.tally.counted(report):
                    self.report()
            elif isinstance(reply, DwsError) and not isinstance(reply, Unreachable):
                _log.warning("the web server rejected a visit report: %s", reply)

        try:
            self._calls.call(self.endpoint, report, _TIMEOUT_S, on_reply)
            self._is_reporting = True
        except Unreachable as error:
            _log.warning("cannot report visits: %s", error)
