"""Chooses an upstream for each request of one proxy, and tracks the upstreams' health. It does no I/O.

Guarantees
  - A request goes to the upstream with the fewest requests in progress. Equal upstreams take turns.
  - An upstream gets no request from a failed connection or probe until its next successful probe.
  - While no upstream is healthy, requests wait for at most RESTART_S from the start of the outage. Later
    requests fail at once.
  - Each upstream has at most one probe in progress.
"""

from collections.abc import Container, Hashable, Sequence
from math import inf
from typing import Final, Generic, TypeVar

from dws.protocol.limits import UPSTREAM_TEXT_MAX
from dws.protocol.messages import UNKNOWN, UP, UpstreamReport
from patterns.pool import LATE, Effect, Fail, Pool, Probe

#: How long requests wait for the restart of a proxy's last upstream.
RESTART_S: Final = 5.0
#: The intervals between probes: of a healthy upstream, of a failed one, and while requests may wait for it.
PROBE_EVERY_S: Final = 5.0
_DOWN_PROBE_EVERY_S: Final = 1.0
_RESTART_PROBE_EVERY_S: Final = 0.2
#: The caller's memory budget limits the requests, so the pool does not.
_UNLIMITED: Final = 1 << 30
_USABLE: Final = (UP, UNKNOWN)

Request = TypeVar("Request", bound=Hashable)
Server = TypeVar("Server", bound=Hashable)


class UpstreamSet(Generic[Request, Server]):
    """The upstreams of one proxy. The caller answers each `Probe` effect with a call of `probed`."""

    def __init__(self) -> None:
        self.reports: dict[Server, UpstreamReport] = {}
        """The health of each upstream, in the configured order."""
        # An HTTP server may be silent for as long as a request takes, so the pool never probes by itself.
        self._pool: Pool[Request, Server] = Pool(_UNLIMITED, probe_after_s=inf, lost_after_s=inf)
        self._probe_at: dict[Server, float] = {}
        """When each upstream's next probe is due. An upstream has no entry during a probe."""
        self._down_since: float | None = None

    def configure(self, servers: Sequence[Server], now: float) -> list[Effect[Request, Server]]:
        """Replace the upstreams. Requests in progress continue, and those that stay keep their health."""
        for server in self.reports.keys() - set(servers):
            self._pool.drain(server)
            self._probe_at.pop(server, None)
            if self._pool.is_idle(server):
                self._pool.remove(server, now)
        added = [it for it in servers if it not in self.reports]
        self.reports = {it: self.reports.get(it, UpstreamReport(UNKNOWN)) for it in servers}
        self._probe_at |= dict.fromkeys(added, now)
        self._note_outage(now)
        return [effect for it in added for effect in self._pool.add(it, _UNLIMITED, now)]

    def submit(self, request: Request, now: float) -> list[Effect[Request, Server]]:
        """Assign a request to an upstream, or let it wait for one. Call `ended` unless the request fails."""
        deadline = inf if self._down_since is None else self._down_since + RESTART_S
        return self._pool.submit(request, deadline, now) if now < deadline else [Fail(request, LATE)]

    def other_than(self, tried: Container[Server]) -> Server | None:
        """Return a healthy upstream for a request that others have dropped. It does not count as load."""
        usable = (server for server, report in self.reports.items() if report.state in _USABLE)
        return next((it for it in usable if it not in tried), None)

    def ended(self, request: Request, now: float) -> None:
        """Stop counting a request towards its upstream's load. It may then be submitted again."""
        server = self._pool.worker_of(request)
        # No upstream is ever full, so this frees no room for a waiting request.
        self._pool.ended(request, now)
        if server is not None and server not in self.reports and self._pool.is_idle(server):
            self._pool.remove(server, now)

    def failed(self, server: Server, report: UpstreamReport, now: float) -> None:
        """Record that a request could not connect to an upstream."""
        if server in self.reports:
            self._set_health(server, report, now)
            self.suspect(server, now + _RESTART_PROBE_EVERY_S)

    def suspect(self, server: Server, probe_at: float) -> None:
        """Bring an upstream's next probe forward, because one of its connections has broken."""
        if server in self._probe_at:
            self._probe_at[server] = min(self._probe_at[server], probe_at)

    def probed(self, server: Server, report: UpstreamReport, now: float) -> list[Effect[Request, Server]]:
        """Record the result of a probe."""
        if server not in self.reports:
            return []
        self._set_health(server, report, now)
        if report.state == UP:
            self._probe_at[server] = now + PROBE_EVERY_S
            return self._pool.add(server, _UNLIMITED, now)
        is_awaited = self._down_since is not None and now < self._down_since + RESTART_S
        self._probe_at[server] = now + (_RESTART_PROBE_EVERY_S if is_awaited else _DOWN_PROBE_EVERY_S)
        return []

    def tick(self, now: float) -> list[Effect[Request, Server]]:
        """Start the probes that are due, and fail the requests that have waited in vain."""
        due = [server for server, probe_at in self._probe_at.items() if now >= probe_at]
        for server in due:
            del self._probe_at[server]
        return [*map(Probe, due), *self._pool.tick(now)]

    def wake_at(self) -> float:
        """Return when `tick` is next due."""
        return min((self._pool.wake_at() or inf, *self._probe_at.values()))

    def _set_health(self, server: Server, report: UpstreamReport, now: float) -> None:
        self.reports[server] = UpstreamReport(report.state, report.text[:UPSTREAM_TEXT_MAX])
        if report.state != UP:
            self._pool.drain(server)
        self._note_outage(now)

    def _note_outage(self, now: float) -> None:
        if any(it.state in _USABLE for it in self.reports.values()):
            self._down_since = None
        elif self._down_since is None:
            self._down_since = now
