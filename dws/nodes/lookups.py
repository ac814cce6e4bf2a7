"""A serving process's questions to the balancer, gathered.

What lives here: one Locate for all names that wait, the table of the servers
that its answers keep up to date, and a Status that is asked for at
most once a second. What must not: HTTP. Each lookup is the balancer's own choice,
counted there as an assignment. Its answer is used again under a lease (holding.py),
or where an operator allows pages to be old (`remembered`).
"""

import asyncio
import time
from collections.abc import Callable
from typing import Any, Final

from dws.client.locations import Asked, Found
from dws.errors import DwsError, Unreachable
from dws.limits import LOCATE_MAX_NAMES
from dws.messages import ClusterStatus, Locate, Located, Status
from dws.nodes.holding import Holding
from dws.nodes.leader_calls import LeaderCalls

#: Locates on the way at once. What comes meanwhile waits and goes together: the busier, the larger.
_ON_THE_WAY: Final = 2
#: Names that one asker may bring beside its own.
BESIDE_MAX: Final = 32
#: Leaves room for all that one more asker brings.
_FULL_NAMES: Final = LOCATE_MAX_NAMES - BESIDE_MAX
_STATUS_AGE_S: Final = 1.0
_PRIVATE_AGE_S: Final = 2.0


#: Called with the requests, in order; the names that were looked up behind theirs; and the answer of
#: their Locate, or the error instead.
Answered = Callable[[list[Any], list[str], "Located | DwsError"], None]


class _Batch:
    """Names of one Locate, and the requests that wait for each."""

    __slots__ = ("askers", "beside", "names")

    def __init__(self) -> None:
        self.names: list[str] = []
        self.askers: list[Any] = []
        self.beside: set[str] = set()


class Lookups:
    """balancer: its clients' endpoint. Belongs to the loop's thread."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        calls: LeaderCalls,
        balancer: str,
        holding: Holding,
        answered: Answered,
    ) -> None:
        self.directory = calls.directory
        self._loop = loop
        self._calls = calls
        self._balancer = balancer
        self._holding = holding
        self._answered = answered
        self.private: tuple[str, ...] | None = None
        """Prefixes below which pages are private; None: nobody has said it yet."""
        self._private_at = 0.0
        self._http: dict[int, str] = {}
        self._http_table = -1
        self._batch: _Batch | None = None
        self._full: list[_Batch] = []
        self._on_the_way = 0
        self._scheduled = False
        self._status: ClusterStatus | None = None
        self._status_at = -_STATUS_AGE_S
        self._asked_status: asyncio.Future[Any] | None = None

    def locate(self, name: str, asker: Any, beside: tuple[str, ...] = ()) -> None:
        """Look the name up together with all others that wait; `answered` is told the asker, later.
        beside: up to BESIDE_MAX names to be looked up in the same moment, once for all requests."""
        batch = self._batch
        if batch is None:
            batch = self._batch = _Batch()
            if not self._scheduled and self._on_the_way < _ON_THE_WAY:
                self._scheduled = True
                self._loop.call_soon(self._flush)
        batch.names.append(name)
        batch.askers.append(asker)
        batch.beside.update(beside)
        if len(batch.names) + len(batch.beside) >= _FULL_NAMES:
            self._full.append(batch)
            self._batch = None

    def remembered(self, name: str) -> Found | None:
        """A page as it was a moment ago, if it may be so old; None: look it up."""
        locations = self.directory.locations
        found = locations.find((name,), time.monotonic()) if locations is not None else None
        return found[0] if found is not None else None

    def forget_remembered(self) -> None:
        """Make `remembered` return None for every page until it is looked up again."""
        if (locations := self.directory.locations) is not None:
            locations.clear()

    def is_visible(self, name: str, version: int, *, may_be_stale: bool) -> bool:
        """Return True if this version is known to be the visible one, without asking the balancer."""
        if (leased := self._holding.find((name,))) is not None:
            found = leased[0]
        else:
            found = self.remembered(name) if may_be_stale else None
        return found is not None and found[0] == version

    async def locate_together(self, names: list[str]) -> Located:
        """A Locate of its own, for names that must be answered together; none if the lease has them all."""
        if names and (pages := self._holding.find(names)) is not None:
            return Located(self.directory.epoch, self.directory.table, None, pages)
        request, asked = self._request(names), self._begin()
        located = await self._calls.ask(self._balancer, request, self._calls.patience_s)
        self._check(located, names, asked)
        checked: Located = located
        return checked

    async def learn_private(self) -> None:
        """Have `private` known, and as the balancer says it now, for requests that look up no page. While
        it is away what it said before holds."""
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
        """Anything else that the balancer answers."""
        return await self._calls.ask(self._balancer, message, self._calls.patience_s)

    async def status(self) -> ClusterStatus:
        """At most a second old; concurrent callers share one answer."""
        if self._status is not None and self._loop.time() - self._status_at < _STATUS_AGE_S:
            return self._status
        if self._asked_status is None:
            self._asked_status = self._calls.ask(self._balancer, Status(), self._calls.patience_s)
            self._asked_status.add_done_callback(self._keep_status)
        # Shielded: one caller may be cancelled, and the others still want the answer.
        status: ClusterStatus = await asyncio.shield(self._asked_status)
        return status

    @property
    def http(self) -> dict[int, str]:
        """Server number → its HTTP endpoint, for those that have one."""
        directory = self.directory
        if self._http_table != directory.table:
            self._http_table = directory.table
            self._http = {server.number: server.http for server in directory.servers.values() if server.http}
        return self._http

    def _request(self, names: list[str]) -> Locate:
        directory = self.directory
        return Locate(names, directory.table, directory.avoid(time.monotonic()), directory.place)

    # -- sending, and what comes back ---------------------------------------------------------------

    def _flush(self) -> None:
        self._scheduled = False
        while self._on_the_way < _ON_THE_WAY:
            if self._full:
                batch = self._full.pop(0)
            elif self._batch is not None:
                batch, self._batch = self._batch, None
            else:
                return
            self._send(batch)

    def _send(self, batch: _Batch) -> None:
        self._on_the_way += 1
        asked, beside = self._begin(), list(batch.beside)
        names = batch.names + beside

        def answered(answer: Any) -> None:
            self._on_the_way -= 1
            # The next lookup is sent first: the balancer works while these are answered.
            if self._batch is not None or self._full:
                self._flush()
            try:
                if isinstance(answer, DwsError):
                    raise answer
                self._check(answer, names, asked)
            except DwsError as error:
                self._answered(batch.askers, beside, error)
            else:
                self._answered(batch.askers, beside, answer)

        try:
            request = self._request(names)
            self._calls.call(self._balancer, request, self._calls.patience_s, answered)
        except DwsError as error:
            # Told later, as any answer is: the caller has not begun to wait yet.
            self._loop.call_soon(answered, error)

    def _begin(self) -> Asked | None:
        locations = self.directory.locations
        return locations.begin(time.monotonic()) if locations is not None else None

    def _check(self, located: Any, names: list[str], asked: Asked | None) -> None:
        """Take in what the answer says of servers and pages; raise if it is no answer to this question."""
        if not isinstance(located, Located) or len(located.pages) != len(names):
            raise Unreachable("the balancer answered a lookup with something else")
        self.directory.learn(located)
        self._holding.learn(names, located)
        locations = self.directory.locations
        if located.servers is not None:
            private = tuple(located.private)
            if self.private not in (None, private):
                self.forget_remembered()
            self.private = private
        if locations is not None and asked is not None:
            locations.learn(names, located.pages, asked)

    def _keep_status(self, asked: "asyncio.Future[Any]") -> None:
        self._asked_status = None
        if not asked.cancelled() and asked.exception() is None and isinstance(asked.result(), ClusterStatus):
            self._status, self._status_at = asked.result(), self._loop.time()
