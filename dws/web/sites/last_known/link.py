"""A link to the cluster in which a host's last known state takes the place of the balancer.

It shares the connections and the cached content of the gateway's real link. It shares no lookup, route or
configuration, so nothing stale can reach a request that must be current.
"""

import asyncio
import time
from collections.abc import Sequence
from copy import copy
from typing import Final

from dws.client.download import Page
from dws.client.lookup import LocatedPage, Lookup
from dws.errors import DwsError, Unavailable, Unreachable
from dws.protocol.messages import Digests, ServerRef
from dws.sdk.transport.config_watch import ConfigWatch
from dws.sdk.transport.lease_keeper import LeaseKeeper
from dws.sdk.transport.lookup_batcher import LookupBatcher
from dws.web.base.link import ClusterLink
from dws.web.base.sites.snapshots import Snapshots
from dws.web.sites.last_known.state import HostState

_ASK_EVERY_S: Final = 0.3
_REPLY_TIMEOUT_S: Final = 1.0
#: A web server of this host comes back after a crash or an upgrade, so a visitor waits longer for it.
_OWN_SERVER_TIMEOUT_S: Final = 20.0


def last_known_link(link: ClusterLink, state: HostState) -> ClusterLink:
    """Return the link. The caller keeps its `watch.config` and `watch.generation` equal to the state's."""
    other, lookups = copy(link), _CatalogLookups(link, state)

    async def fetch(page: LocatedPage) -> bytes:
        return await link.fetcher.whole(await lookups.replicas(page))

    other.lookups = lookups
    other.lease = _EndlessLease(link.calls, link.balancer)
    other.watch = _GivenConfig(link.calls, link.balancer, lookups, has_keys=True)
    other.bodies = link.bodies.with_lookups(lookups)
    other.site_files = link.site_files.with_lookups(lookups, fetch)
    other.snapshots = Snapshots(link.cache, other.lease, lookups, other.site_files)
    return other


class _EndlessLease(LeaseKeeper):
    """Covers every route. Routes are cached by the state's generation, which each change increases."""

    def covers(self, lookups: Sequence[Lookup]) -> bool:
        return True


class _GivenConfig(ConfigWatch):
    """Never asks the balancer for the configuration."""

    def is_current(self) -> bool:
        return True


class _CatalogLookups(LookupBatcher):
    """Finds pages in the host's catalog, and their copies by asking the web servers."""

    def __init__(self, link: ClusterLink, state: HostState) -> None:
        super().__init__(link.calls, link.balancer)
        self._state = state

    def _ask_balancer(self, name: str, beside: tuple[str, ...]) -> "asyncio.Future[Lookup]":
        future: asyncio.Future[Lookup] = self._loop.create_future()
        future.set_result(Lookup(names := (name, *beside), self._state.pages(names), None))
        return future

    async def ask(self, message: object) -> object:
        raise Unreachable("only a balancer can list a folder")

    async def replicas(self, page: LocatedPage, age_s: float = 0.0) -> Page:
        first = await self._first_holder(page)
        if (known := self.directory.servers.get(first.number)) is None or known.endpoint != first.endpoint:
            # The balancer's next reply replaces this entry.
            self.directory.servers[first.number], self.directory.table = first, 0
        page.holders = list(dict.fromkeys([first.number, *self.directory.servers]))
        return Page(page.name, page.version, page.size, page.digest, page.list_digest, page.holders)

    async def _first_holder(self, page: LocatedPage) -> ServerRef:
        """Return the first web server that confirms that it has the page."""
        began, undecided = time.monotonic(), {it.number: it for it in self._state.servers}
        found: asyncio.Future[ServerRef | None] = self._loop.create_future()

        def ask(server: ServerRef) -> None:
            def on_reply(reply: object) -> None:
                if found.done() or isinstance(reply, Unreachable):
                    return
                undecided.pop(server.number, None)
                if not isinstance(reply, DwsError):
                    found.set_result(server)
                elif not undecided:
                    found.set_result(None)

            self._calls.call(server.endpoint, Digests(page.name, page.version), _REPLY_TIMEOUT_S, on_reply)

        timeout_s = _REPLY_TIMEOUT_S
        while not found.done() and time.monotonic() < began + timeout_s:
            for server in undecided.values():
                ask(server)
            await asyncio.wait([found], timeout=_ASK_EVERY_S)
            timeout_s = (
                _OWN_SERVER_TIMEOUT_S if self._state.own_servers & undecided.keys() else _REPLY_TIMEOUT_S
            )
        if found.done() and (holder := found.result()):
            return holder
        raise Unavailable("no live server holds this page")
