"""Reports HTTP request counts to a web server once a second. A resent report is not counted twice."""

import logging
import secrets
import time
from typing import Final

from dws.errors import DwsError, Unreachable
from dws.protocol.messages import Counted
from dws.sdk.transport.asyncio_rpc import LoopCalls
from dws.sdk.transport.leader_rpc import LeaderCalls
from dws.web.monitoring.counters import VisitCounter

_log = logging.getLogger("dws.http.reports")

_TIMEOUT_S: Final = 2.0
_REPORT_AFTER_S: Final = 1.0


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


class VisitReporters:
    """Reports to each web server the requests for its pages that a gateway has answered without it."""

    def __init__(self, calls: LeaderCalls) -> None:
        self._calls = calls
        self._reporters: dict[int, VisitReporter] = {}
        self._is_scheduled = False

    def tally_for(self, server: int) -> VisitCounter | None:
        """Return the counters that are reported to a web server, or None if its address is unknown."""
        if (reporter := self._reporters.get(server)) is None:
            if (known := self._calls.directory.servers.get(server)) is None:
                return None
            reporter = self._reporters[server] = VisitReporter(self._calls, known.endpoint)
        self._schedule()
        return reporter.tally

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._calls.loop.call_later(_REPORT_AFTER_S, self._report)

    def _report(self) -> None:
        self._is_scheduled, servers = False, self._calls.directory.servers
        for number, reporter in self._reporters.items():
            if number in servers:
                # The server may have restarted at another address.
                reporter.endpoint = servers[number].endpoint
            if not reporter.tally.is_empty:
                reporter.report()
                self._schedule()
