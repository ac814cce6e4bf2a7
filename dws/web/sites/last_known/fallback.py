"""Hands a visit over to the host's last known catalog and roster when the balancer does not answer.

A second instance of the request pipeline resolves the visit, so the site's rules have one implementation.
It takes the visit over only if the result is public, or is a backend that needs no token. Until then the
visit keeps waiting for the balancer.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from copy import copy
from itertools import islice
from math import inf
from typing import Final, NamedTuple

from dws.access.guard_files import controls_access
from dws.catalog.disk.catalog_reader import CatalogReader, change_times
from dws.catalog.disk.findings import finding
from dws.catalog.disk.freshness import NEVER, freshest
from dws.client.download import Page
from dws.client.local_reads import unlocated
from dws.client.lookup import LocatedPage, Lookup
from dws.errors import DwsError, TryAgain, Unavailable, Unreachable
from dws.host.directory import HostDirectory
from dws.host.disks import default_ports, listed_ports
from dws.host.roster import Roster
from dws.protocol.messages import Digests, Locate, Located, ServerRef
from dws.protocol.names import (
    CONFIG_PREFIX,
    ROSTER_PAGE,
    Kind,
    kind_of,
    normalize_prefix,
    reserved_app_prefix,
)
from dws.routing.guards import Token, restricts
from dws.runtime.log_format import LimitedLog
from dws.sdk.transport.config_watch import ConfigWatch
from dws.sdk.transport.lease_keeper import LeaseKeeper
from dws.sdk.transport.lookup_batcher import LookupBatcher
from dws.tenancy.config import ClusterConfig
from dws.web.base.auth.permission import Permission, authorization
from dws.web.base.content.release_affinity import is_previewing, visitor_of
from dws.web.base.link import ClusterLink
from dws.web.base.sites.snapshots import Snapshots
from dws.web.proxy.translate import AppRoute
from dws.web.server.eager import EagerRun, run_eagerly
from dws.web.server.exchange import Exchange
from dws.web.server.headers import READS, HttpError
from dws.web.sites.apps.router import AppRouter
from dws.web.sites.last_known.rules import PROBE_EVERY_S, OutageDetector, has_expired, why_unusable
from dws.web.sites.static.pipeline import Pipeline
from dws.web.sites.static.routes import PageTarget, Reply, Route
from patterns.address import Address

_RELOAD_EVERY_S: Final = 0.1
#: File times are coarse, so a second change may leave them as they are. Files are read again at these ages.
_REREAD_AFTER_S: Final = (0.02, 1.0)
_DISKS_MAX: Final = 256

_log = logging.getLogger("dws.http.site")

_HEADER: Final = b"dws-last-known:"
_WARN_EVERY_S: Final = 60.0
_ASK_EVERY_S: Final = 0.3
_REPLY_TIMEOUT_S: Final = 1.0
#: A web server of this host comes back after a crash or an upgrade, so a visitor waits longer for it.
_OWN_SERVER_TIMEOUT_S: Final = 20.0


class HostState:
    """What a host knows without a balancer. Call `refresh` before each use. Methods raise DwsError.

    Attributes:
        generation: Increases whenever an earlier answer may no longer hold.
        age_s: The time since the catalog was last known to be current.
        servers: The cluster's web servers. `own_servers` has the numbers of this host's.
    """

    _catalog: CatalogReader

    def __init__(self, directory: HostDirectory, link: ClusterLink) -> None:
        self.config = ClusterConfig()
        self.generation = 0
        self.age_s = 0.0
        self.app_prefixes: frozenset[str] = frozenset()
        self.servers: list[ServerRef] = []
        self.own_servers: set[int] = set()
        self._directory = directory
        self._link = link
        self._stamp: object = None
        self._loaded_at = -inf
        self._next_expiry = inf
        self._max_age_s = 0.0
        self._missed: set[str] = set()

    async def refresh(self) -> None:
        """Take in every change that reached the disk before this call, and check that the state is usable."""
        called_at, lease = time.monotonic(), self._link.lease
        while True:
            confirmed, folder = freshest(self._directory.balancer, self._directory.catalog_copy)
            if confirmed == NEVER:
                raise Unavailable("this host has no complete catalog")
            # The host's own files are replaced by renames, which change the time of its directory.
            now, times = time.time(), [*change_times(folder), self._directory.path.stat().st_ctime]
            stamp = folder, times, [now - max(times) > it for it in _REREAD_AFTER_S], lease.heard_at
            if self._stamp and now < self._next_expiry:
                if stamp == self._stamp or self._loaded_at >= called_at:
                    break
            if (wait_s := self._loaded_at + _RELOAD_EVERY_S - time.monotonic()) > 0 and self._stamp:
                await asyncio.sleep(wait_s)
            else:
                self._stamp, self._loaded_at = None, time.monotonic()
                # A balancer that has crashed on the file could not revoke its confirmation.
                if reason := finding(folder):
                    raise Unavailable(reason)
                self._load(CatalogReader(folder))
                self._stamp = stamp
        self.age_s = now - confirmed
        if reason := why_unusable(self.age_s, self._max_age_s, lease.heard_at - confirmed, self._missed):
            raise Unavailable(reason)

    def pages(self, names: Sequence[str]) -> dict[str, LocatedPage]:
        """Return the pages among `names`. Saved locations may be old, so any server may hold each page."""
        if any(map(controls_access, self._missed.intersection(names))):
            raise Unavailable("this host's catalog lacks the latest change of the site's rules")
        now, pages = time.time(), {}
        for record, restored_at in self._catalog.records(names):
            if has_expired(record, now):
                continue
            if record.expires > now:
                self._next_expiry = min(self._next_expiry, record.expires)
            pages[record.name] = unlocated(record, [it.number for it in self.servers], restored_at)
        return pages

    def _load(self, catalog: CatalogReader) -> None:
        # Imported lazily, because it loads the etcd client and the supervisor.
        from dws.host.shared_settings import PRIVATE, with_settings

        roster, rebuild = self._directory.roster(), catalog.head.rebuild_state
        if roster is None or (rebuild and (rebuild.awaited_stamp or rebuild.unconfirmed)):
            raise Unavailable("this host does not have the current settings of the cluster")
        roster = with_settings(roster, self._directory.requested_changes())
        self._max_age_s = roster.last_known_s
        private = map(normalize_prefix, filter(None, roster.settings.get(PRIVATE, "").split(",")))
        records = [it for it in catalog.settings if kind_of(it.name) is Kind.CONFIG]
        closed = {*private, *self._link.calls.directory.private}
        self.config = ClusterConfig(records, closed, has_keys=True, is_served=True)
        reservations = (it.name for it in catalog.settings if kind_of(it.name) is Kind.MARKER)
        self.app_prefixes = frozenset(map(reserved_app_prefix, reservations))
        self._catalog, self._next_expiry = catalog, inf
        self._missed = self._link.lease.changed_after(catalog.decision)
        self._find_servers(roster)
        self.generation += 1

    def _find_servers(self, roster: Roster) -> None:
        """Give each server its host's address, and the port that it is known or else expected to have."""
        numbers = {it.name: it.number for it in self._catalog.head.servers}
        known = {it.name: it.endpoint for it in self._link.calls.directory.servers.values()}
        own_ports = listed_ports(self._directory)
        known_ports = {name: Address.parse(it).port for name, it in known.items()} | own_ports
        for host in roster.hosts:
            ports = dict(islice(default_ports(host.name, host.port), _DISKS_MAX)) | known_ports
            known |= {it: Address(host.address, ports[it]).endpoint for it in host.servers if it in ports}
        self.servers = [
            ServerRef(numbers[name], name, it, 0) for name, it in known.items() if name in numbers
        ]
        self.own_servers = {it.number for it in self.servers if it.name in own_ports}


def _last_known_link(link: ClusterLink, state: HostState) -> ClusterLink:
    """Return a link to the cluster in which the last known state takes the place of the balancer.

    It shares the connections and the cached content of the real link. It shares no lookup, route or
    configuration, so nothing stale can reach a request that must be current. The caller keeps its
    `watch.config` and `watch.generation` equal to the state's.
    """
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
        raise Unavailable("no live server holds this file")


class _Visit(NamedTuple):
    request: Exchange
    path: str
    run: EagerRun


class LastKnownFallback:
    """The fallback of one gateway worker. `make_pipeline` builds the gateway's pipeline on another link.

    `on_config` gets the last known configuration, as long as the worker has had none from a balancer.
    """

    def __init__(
        self, directory: HostDirectory, link: ClusterLink, apps: AppRouter,
        make_pipeline: Callable[[ClusterLink, Permission], Pipeline],
        on_config: Callable[[ClusterConfig], None] = lambda config: None,
    ) -> None:  # fmt: skip
        self.is_outage = False
        self._link = link
        self._apps = apps
        self._on_config = on_config
        self._state = HostState(directory, link)
        self._known_link = _last_known_link(link, self._state)
        self.pipeline = make_pipeline(self._known_link, self._known_link.permission())
        self._detector = OutageDetector()
        self._recent: list[_Visit] = []
        self._overdue: list[_Visit] = []
        self._timer: asyncio.TimerHandle | None = None
        self._failure_log = LimitedLog(_log, _WARN_EVERY_S)

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def watch(self, request: Exchange, path: str, run: EagerRun) -> None:
        """Offer a waiting visit to the last known state, if an outage begins before its response does."""
        self._recent.append(_Visit(request, path, run))
        if self._timer is None:
            self._timer = self._link.loop.call_later(PROBE_EVERY_S, self._tick)

    async def serve_or(self, ordinary: Pipeline, request: Exchange, path: str) -> None:
        """Respond to a visit during an outage, in the ordinary way if the last known state must not."""
        if not await self.serve(request, path):
            await ordinary.serve(request, path)

    async def serve(self, request: Exchange, path: str, rival: EagerRun | None = None) -> bool:
        """Respond to an anonymous read of a public page on a domain, or to a request for an app or a proxy.

        Return False for any other request.

        Args:
            rival: The request's ordinary handler, which is cancelled unless it responds first.
        """
        is_anonymous_read = request.method in READS and not (
            authorization(request) or is_previewing(visitor_of(request.known))
        )
        if request.is_forwarded or not await self.refresh():
            return False
        table = self.pipeline.table_of(request)
        domain = table.domain
        if domain.is_for_previews if domain else not table.backend_for(request.method, path):
            return False
        if domain and domain.is_for_proxies and self._link.watch.generation:
            return False  # the ordinary pipeline needs no balancer for it, and may know a later password
        is_taken = False

        def take(route: Route) -> None:
            nonlocal is_taken
            is_page_for_all = domain and is_anonymous_read and self._is_page_for_all(route, table.root)
            is_allowed = isinstance(route.target, AppRoute) or is_page_for_all
            if _has_response(request) or not is_allowed or any(type(it) is Token for it in route.guards):
                raise Unreachable("this request needs a balancer")
            is_taken = True
            if rival is not None:
                rival.cancel()
            if _HEADER not in request.extra_lines:
                request.extra_lines += b"%b %d\r\n" % (_HEADER, max(0.0, self._state.age_s))

        try:
            await self.pipeline.serve(request, path, take)
        except Exception as error:
            if is_taken:
                self.pipeline.send_failure(request, error)
            elif not isinstance(error, DwsError | HttpError):
                _log.exception("cannot resolve %s in the last known state", ascii(path[:200]))
        return is_taken

    def _is_page_for_all(self, route: Route, root: str) -> bool:
        if restricts(route.guards) or not isinstance(route.target, PageTarget | Reply):
            return False
        may_be_for_app = not self._apps.are_known and f"{root}/" in self._state.app_prefixes
        return not (route.target.status == 404 and may_be_for_app)

    async def refresh(self) -> bool:
        """Take in the host's latest state, and return False if nothing may be served from it."""
        state, watch = self._state, self._known_link.watch
        try:
            await state.refresh()
        except (DwsError, OSError) as error:
            self._failure_log.warning("cannot serve sites from the last known state: %s", error)
            return False
        if watch.generation != state.generation:
            watch.config, watch.generation = state.config, state.generation
            self._apps.hide(state.app_prefixes)
            if not self._link.watch.generation:
                self._on_config(state.config)
        return True

    def _tick(self) -> None:
        overdue = [it for it in self._overdue if it.run.is_running and not _has_response(it.request)]
        self._overdue, self._recent = overdue + [visit for visit in self._recent if visit.run.is_running], []
        if is_probing := self._detector.tick(bool(overdue)):
            run_eagerly(self._probe())
        self._note_change()
        while self.is_outage and self._overdue:
            run_eagerly(self.serve(*self._overdue.pop()))
        is_busy = is_probing or self._overdue
        self._timer = self._link.loop.call_later(PROBE_EVERY_S, self._tick) if is_busy else None

    async def _probe(self) -> None:
        try:
            located = await self._link.lookups.ask(
                Locate([CONFIG_PREFIX, ROSTER_PAGE], self._link.calls.directory.table)
            )
        except DwsError as error:
            # Other errors, such as an outdated catalog, are deliberate refusals and not an outage.
            if isinstance(error, Unreachable | TryAgain):
                return
        else:
            # Every web server has the roster, so the balancer is still reading their lists of pages.
            if isinstance(located, Located) and any(later.retry_s for later in located.later):
                return
        self._detector.answered()
        self._note_change()

    def _note_change(self) -> None:
        was_outage, self.is_outage = self.is_outage, self._detector.is_outage
        if self.is_outage and not was_outage:
            _log.warning("no balancer answers; public sites fall back to this host's last known state")
        elif was_outage and not self.is_outage:
            _log.info("a balancer answers again")


def _has_response(request: Exchange) -> bool:
    return bool(request.status) or request.is_answered or request.is_forwarded
