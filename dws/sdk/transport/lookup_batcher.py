"""Batches the page lookups of HTTP requests into few balancer requests, and caches the cluster status.

The balancer balances load by choosing a server at each lookup. So a reply is reused only while the balancer
promises to report changes (a read lease), or if the operator allows stale reads.
"""

import asyncio
import time
from collections.abc import Callable
from typing import Any, Final

from dws.client.locations import VERSION, LookupStart, PageLocation
from dws.errors import DwsError, Unreachable
from dws.limits import LOCATE_MAX_NAMES
from dws.messages import ClusterStatus, Locate, Located, Status
from dws.sdk.transport.leader_rpc import LeaderCalls
from dws.sdk.transport.lease_keeper import LeaseKeeper

#: The maximum number of Locate requests in flight. Further lookups queue up, so batches grow with the load.
_IN_FLIGHT_MAX: Final = 2
#: The maximum number of additional names that one lookup may include.
BESIDE_MAX: Final = 32
#: A batch is closed at this size, which leaves space for the additional names of its last lookup.
_FULL_NAMES: Final = LOCATE_MAX_NAMES - BESIDE_MAX
_STATUS_AGE_S: Final = 1.0
_PRIVATE_AGE_S: Final = 2.0


#: Called with the waiting requests in order, the additional names that follow theirs in the Locate, and the
#: reply or error.
Answered = Callable[[list[Any], list[str], "Located | DwsError"], None]


class _Batch:
    """The page names of one lookup request to the balancer, and the HTTP request that waits for each."""

    __slots__ = ("askers", "beside", "names")

    def __init__(self) -> None:
        self.names: list[str] = []
        self.askers: list[Any] = []
        self.beside: set[str] = set()


class LookupBatcher:
    """Combines concurrent page lookups into few balancer requests. Use it only from the loop's thread."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        calls: LeaderCalls,
        balancer: str,
        holding: LeaseKeeper,
        answered: Answered,
    ) -> None:
        self.directory = calls.directory
        self._loop = loop
        self._calls = calls
        self._balancer = balancer
        self._lease = holding
        self._answered = answered
        self.private: tuple[str, ...] | None = None
        """The prefixes of pages that require a token to read, or None until the balancer reports them."""
        self._private_at = 0.0
        self._http: dict[int, str] = {}
        self._http_table = -1
        self._batch: _Batch | None = None
        self._full: list[_Batch] = []
        self._in_flight = 0
        self._scheduled = False
        self._status: ClusterStatus | None = None
        self._status_at = -_STATUS_AGE_S
        self._status_request: asyncio.Future[Any] | None = None

    def locate(self, name: str, asker: Any, beside: tuple[str, ...] = ()) -> None:
        """Queue a lookup of `name` for the HTTP request `asker`, which is passed back with the reply.

        `beside` holds up to BESIDE_MAX more names to look up at the same time, deduplicated across requests.
        """
        batch = self._batch
        if batch is None:
            batch = self._batch = _Batch()
            if not self._scheduled and self._in_flight < _IN_FLIGHT_MAX:
                self._scheduled = True
                self._loop.call_soon(self._flush)
        batch.names.append(name)
        batch.askers.append(asker)
        batch.beside.update(beside)
        if len(batch.names) + len(batch.beside) >= _FULL_NAMES:
            self._full.append(batch)
            self._batch = None

    def remembered(self, name: str) -> PageLocation | None:
        """Return a page's cached, possibly stale location, or None if a lookup is needed."""
        locations = self.directory.locations
        found = locations.find((name,), time.monotonic()) if locations is not None else None
        return found[0] if found is not None else None

    def forget_remembered(self) -> None:
        """Clear the cache of possibly stale page locations, so that every page is looked up again."""
        if (locations := self.directory.locations) is not None:
            locations.clear()

    def is_visible(self, name: str, version: int, *, may_be_stale: bool) -> bool:
        """Return True if the caches show that `version` is the page's current version. Sends no lookup."""
        if (leased := self._lease.find((name,))) is not None:
            found = leased[0]
        else:
            found = self.remembered(name) if may_be_stale else None
        return found is not None and found[VERSION] == version

    async def locate_together(self, names: list[str]) -> Located:
        """Look up pages as one consistent snapshot, from an up-to-date cache or else from the balancer."""
        if names and (pages := self._lease.find(names)) is not None:
            return Located(self.directory.epoch, self.directory.table, None, pages)
        request, asked = self._request(names), self._begin()
        located = await self._calls.ask(self._balancer, request, self._calls.patience_s)
        self._apply_reply(located, names, asked)
        checked: Located = located
        return checked

    async def learn_private(self) -> None:
        """Refresh the list of token-protected prefixes if it is old. If that fails, keep the old list."""
        now = self._loop.time()
        if self.private is not None and now - self._private_at < _PRIVATE_AGE_S:
            return
        self._private_at = now
        try:
            await self.locate_together([])
        except DwsError:
            if self.private is None:
                raise

    async def ask(self, message: Any) -> Any:
        return await self._calls.ask(self._balancer, message, self._calls.patience_s)

    async def status(self) -> ClusterStatus:
        """Return the cluster status, cached for up to a second. Concurrent callers share one request."""
        if self._status is not None and self._loop.time() - self._status_at < _STATUS_AGE_S:
            return self._status
        if self._status_request is None:
            self._status_request = self._calls.ask(self._balancer, Status(), self._calls.patience_s)
            self._status_request.add_done_callback(self._keep_status)
        # Shielded, so that cancelling one caller does not cancel the request for the others.
        status: ClusterStatus = await asyncio.shield(self._status_request)
        return status

    @property
    def http(self) -> dict[int, str]:
        """The HTTP endpoint of each server that has one, by server number."""
        directory = self.directory
        if self._http_table != directory.table:
            self._http_table = directory.table
            self._http = {server.number: server.http for server in directory.servers.values() if server.http}
        return self._http

    def _request(self, names: list[str]) -> Locate:
        directory = self.directory
        return Locate(names, directory.table, directory.avoid(time.monotonic()), directory.place)

    def _flush(self) -> None:
        self._scheduled = False
        while self._in_flight < _IN_FLIGHT_MAX:
            if self._full:
                batch = self._full.pop(0)
            elif self._batch is not None:
                batch, self._batch = self._batch, None
            else:
                return
            self._send(batch)

    def _send(self, batch: _Batch) -> None:
        self._in_flight += 1
        asked, beside = self._begin(), list(batch.beside)
        names = batch.names + beside

        def answered(answer: Any) -> None:
            self._in_flight -= 1
            # Send the next lookup first, so that the balancer works while these requests are served.
            if self._batch is not None or self._full:
                self._flush()
            try:
                if isinstance(answer, DwsError):
                    raise answer
                self._apply_reply(answer, names, asked)
            except DwsError as error:
                self._answered(batch.askers, beside, error)
            else:
                self._answered(batch.askers, beside, answer)

        try:
            request = self._request(names)
            self._calls.call(self._balancer, request, self._calls.patience_s, answered)
        except DwsError as error:
            # Report the error asynchronously like any reply, because the caller is not waiting yet.
            self._loop.call_soon(answered, error)

    def _begin(self) -> LookupStart | None:
        locations = self.directory.locations
        return locations.begin(time.monotonic()) if locations is not None else None

    def _apply_reply(self, located: Any, names: list[str], asked: LookupStart | None) -> None:
        """Update the known web servers and page locations from a lookup reply, or raise Unreachable."""
        if not isinstance(located, Located) or len(located.pages) != len(names):
            raise Unreachable("the balancer sent an unexpected reply to a page lookup")
        self.directory.learn(located)
        self._lease.learn(names, located)
        locations = self.directory.locations
        if located.servers is not None:
            private = tuple(located.private)
            if self.private not in (None, private):
                self.forget_remembered()
            self.private = private
        if locations is not None and asked is not None:
            locations.learn(names, located.pages, asked)

    def _keep_status(self, asked: "asyncio.Future[Any]") -> None:
        self._status_request = None
        if not asked.cancelled() and asked.exception() is None and isinstance(asked.result(), ClusterStatus):
            self._status, self._status_at = asked.result(), self._loop.time()
