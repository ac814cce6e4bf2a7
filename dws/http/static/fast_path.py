"""The fast path for page requests, which serves most of them from caches without an asyncio task.

It never gives a response that the full handler would not give. Requests that depend on a redirect rule, a
password or token, or on data that is not cached yet, are passed to the full handler, `answer`.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from functools import partial
from time import monotonic
from typing import Any, Final, Protocol

from dws.addresses import host_name
from dws.client.download import Page
from dws.errors import DwsError
from dws.http.auth.access import is_private
from dws.http.auth.basic_auth import names_above
from dws.http.auth.permission import Permission
from dws.http.content.conditional import may_be_old
from dws.http.content.urls import (
    STATE,
    VERSION_PATH_MAX_CHARS,
    VERSIONS,
    PlainPath,
    is_rules_file,
    parse_plain_path,
    parse_version_path,
)
from dws.http.sites.password_cache import PasswordCache
from dws.http.sites.rules_cache import RulesCache
from dws.http.static.delivery import Delivery, PageRequest, cache_key
from dws.http.static.local_store import LocalStore
from dws.http.static.page_cache import PAGE_MAX, CacheKey
from dws.http.static.response_cache import ResponseCache
from dws.http.static.route_cache import CachedRoute, RouteCache
from dws.httpd.headers import Headers, ResponseHead, response_head
from dws.limits import NAME_MAX_BYTES
from dws.messages import Located
from dws.sdk.transport.asyncio_runner import LoopRunner
from dws.sdk.transport.leader_rpc import LeaderCalls
from dws.sdk.transport.lease_keeper import LeaseKeeper
from dws.sdk.transport.lookup_batcher import LookupBatcher

#: The staleness limit in deployed sites, whatever the configured one, so a rollback applies within a second.
_STALE_RELEASE_S: Final = 0.5

Response = tuple[ResponseHead, bytes]
#: Maps (encoded URL path, query, IDs of servers with the page) to redirect headers. None: serve it here.
Redirector = Callable[[str, str, list[int]], "Headers | None"]


class MetricsRecorder(Protocol):
    """The interface for counting page responses. `seconds` is the time until a response starts or ends."""

    def served(self, holder: int, name: str, size_bytes: int, seconds: float, is_first: bool = True) -> None:
        """Count a page served from memory or local disk. `holder` is the server that the balancer chose for
        it, and `is_first` is False for a range that starts after the first byte."""

    def fetched(self, seconds: float) -> None:
        """Count the response time of a page fetched from another server, which counts the request itself."""

    def redirected(self, seconds: float) -> None:
        """Count a request that was redirected to a web server."""

    def failed(self) -> None:
        """Count a request that failed or was aborted for a reason other than a client error."""


class FastPath(ABC):
    """The part of the page handler that needs no asyncio task. `SiteHandler` documents the arguments."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        calls: LeaderCalls,
        balancer: str,
        runner: LoopRunner,
        books: MetricsRecorder,
        replays: ResponseCache,
        local: LocalStore | None,
        leads: Redirector | None,
        sites: dict[str, str] | None,
        permission: Permission | None,
    ) -> None:
        self._replays = replays
        self.holding = LeaseKeeper(calls, balancer, self._changed)
        self.lookups = LookupBatcher(loop, calls, balancer, self.holding, self._located)
        self._loop = loop
        self._books = books
        self._leads = leads
        self._sites = sites or {}
        self._permission = permission or Permission()
        self._delivery = Delivery(loop, runner, self.lookups, local, books.failed)
        self._passwords = PasswordCache(self.lookups, self._delivery.fetching)
        self._rules = RulesCache(self._passwords, self._delivery.fetching, self._begin_task, self._new_rules)
        self._shortcuts = RouteCache()
        self._cluster = ""
        self._tasks: set[asyncio.Task[None]] = set()

    @abstractmethod
    async def answer(self, scope: Any, proto: Any, found: tuple[PageRequest, Page] | None = None) -> None:
        """Handle a page request with all checks and lookups, when it cannot be served from the caches."""

    @abstractmethod
    def not_now(self, proto: Any, error: DwsError) -> None:
        """Respond with 503 Service Unavailable because of `error`."""

    def root_of(self, scope: Any) -> str:
        """Return the page name prefix that the request's Host header maps to, or "" if it has none."""
        return self._sites.get(host_name(scope.headers.get("host", "")), "") if self._sites else ""

    def begin(self, scope: Any, proto: Any) -> bool:
        # The server has percent-decoded the path, once.
        path: str = scope.path
        root, began = self.root_of(scope) if self._sites else "", monotonic()
        if (
            scope.method in ("GET", "HEAD")
            and len(path) <= NAME_MAX_BYTES
            and (asked := parse_plain_path(path))
        ):
            if shortcut := self._shortcuts.find(root, scope):
                self._begin_released(root, shortcut, asked, scope, proto, began)
            else:
                self._begin_plain(root, asked, scope, proto, began)
            return True
        # If the cluster uses tokens, the page may have become private, and no balancer lookup is made.
        can_be_private = self._permission.has_keys
        return path.startswith(VERSIONS) and not can_be_private and self._exact_at_once(path, scope, proto)

    def _begin_plain(self, root: str, asked: PlainPath, scope: Any, proto: Any, began: float) -> None:
        name = root + asked.name
        files = names_above(name)
        asker = (root, name, asked, scope, proto, began, files)
        leased = self.holding.find((name, *files))
        if leased is None:
            found = self.lookups.remembered(name)
            will_do = found is not None and may_be_old(scope.headers, found[2])
            if not (will_do and self._passwords.are_recent(files) and self._simply_there(found, *asker)):
                self.lookups.locate(name, asker, files)
            return
        found = leased[0]
        if self._leads is not None and found is not None and found[1] > PAGE_MAX:
            # For a long download, let the balancer choose the server, because it knows their loads.
            self.lookups.locate(name, asker, files)
            return
        self._passwords.learn(files, leased[1:])
        if found is None or not self._simply_there(found, *asker):
            self._begin_task(self.answer(scope, proto))
        else:
            self._keep_replay(scope, asked, name, found, name)

    def _begin_released(
        self, root: str, shortcut: CachedRoute, asked: PlainPath, scope: Any, proto: Any, began: float
    ) -> None:
        """Start serving a file of a deployed site, using the route cached by an earlier request."""
        asker, file = (root, shortcut, asked, scope, proto, began), shortcut.file
        leased = self.holding.find((shortcut.page, *shortcut.basis))
        if leased is None:
            found = self.lookups.remembered(shortcut.page)
            will_do = found is not None and may_be_old(scope.headers, found[2])
            if will_do and began - shortcut.checked_at < _STALE_RELEASE_S:
                self._by_shortcut(found, None, *asker)
            else:
                self.lookups.locate(shortcut.page, asker, shortcut.basis)
        elif self._leads is not None and leased[0] is not None and leased[0][1] > PAGE_MAX:
            self.lookups.locate(shortcut.page, asker, shortcut.basis)
        elif self._by_shortcut(leased[0], leased[1:], *asker):
            # This also extends the cached responses of undeployed pages, so their rules must be refreshed.
            self._rules.fresh(root)
            self._replays.expect_releases()
            self._keep_replay(scope, asked, shortcut.page, leased[0], file.key, file.variant)

    def _keep_replay(
        self, scope: Any, asked: PlainPath, name: str, found: Any, key: str, variant: str = ""
    ) -> None:
        if self._leads is None:
            again = partial(self._page_again, name, key, found[0], found[4][0], cache_key(scope, variant))
            self._replays.keep(scope, name, 200, again, self.holding.until)
        else:
            again = partial(self._lead_again, (name,), asked.quoted, scope.query_string, {})
            self._replays.keep(scope, name, 302, again, self.holding.until)

    def _page_again(self, name: str, key: str, version: int, holder: int, way: CacheKey) -> Response | None:
        began = monotonic()
        if (answer := self._delivery.prepared(key, version, way)) is not None:
            self._books.served(holder, name, len(answer[1]), monotonic() - began)
        return answer

    def _lead_again(
        self, names: tuple[str], path: str, query: str, heads: dict[tuple[int, ...], ResponseHead]
    ) -> Response | None:
        """Return a 302 to a web server for a repeated request, or None if the page needs a new lookup."""
        began = monotonic()
        leased = self.holding.find(names)
        if leased is None or leased[0] is None or self._leads is None:
            return None
        holders = leased[0][4]
        # `heads` caches the serialized redirects, by server list version and the page's servers.
        if (head := heads.get(key := (self.lookups.directory.table, *holders))) is None:
            if (headers := self._leads(path, query, holders)) is None:
                return None
            head = heads[key] = response_head(302, tuple(headers), 0)
        self._books.redirected(monotonic() - began)
        return head, b""

    def _changed(self, names: list[str] | None) -> None:
        if names is None or any(is_rules_file(name) or name.endswith(STATE) for name in names):
            self._replays.clear()
        else:
            self._replays.forget(names)

    def _new_rules(self) -> None:
        self._delivery.memory.forget_answers()
        self._replays.clear()

    def _exact_at_once(self, path: str, scope: Any, proto: Any) -> bool:
        """Serve a /_dws/version/ URL from the cache, with no lookup as it never changes. False on a miss."""
        began = monotonic()
        asked = parse_version_path(path) if len(path) <= VERSION_PATH_MAX_CHARS else None
        if asked is None or asked.cluster != self._cluster:
            return False
        if not self._passwords.is_recently_open(asked.name):
            return False
        size_bytes = self._delivery.at_once(scope, proto, asked.name, asked.version)
        if size_bytes < 0:
            return False
        self._books.served(0, asked.name, size_bytes, monotonic() - began)
        return True

    def _located(self, askers: list[Any], files: list[str], answer: Located | DwsError) -> None:
        """Continue the page requests that were waiting for this lookup reply from the balancer."""
        if isinstance(answer, DwsError):
            for asker in askers:
                self.not_now(asker[4], answer)
            return
        self._passwords.learn(files, answer.pages[len(askers) :])
        beside = dict(zip(files, answer.pages[len(askers) :], strict=True))
        for asker, found in zip(askers, answer.pages, strict=False):
            if isinstance(asker[1], CachedRoute):
                self._by_shortcut(found, [beside[name] for name in asker[1].basis], *asker)
            elif found is None or not self._simply_there(found, *asker):
                self._begin_task(self.answer(asker[3], asker[4]))

    def _simply_there(
        self, found: Any, root: str, name: str, asked: PlainPath, scope: Any, proto: Any, began: float,
        files: tuple[str, ...],
    ) -> bool:  # fmt: skip
        """Serve or redirect a public page that no rule overrides. Return False if it needs full handling."""
        rules = self._rules.fresh(root)
        if rules is None or rules.has_forced or not found[4]:
            return False
        if (self.lookups.private and self._takes_token(name)) or not self._passwords.is_open(name, files):
            return False
        if self._led(asked.quoted, found[4], scope, proto, began):
            return True
        size_bytes = self._delivery.at_once(scope, proto, name, found[0])
        if size_bytes < 0:
            request = PageRequest(
                scope, proto, scope.path, root, rules, self._passwords.cached_auth(name), began
            )
            self._begin_task(self.answer(scope, proto, (request, Page(name, *found))))
        else:
            self._books.served(found[4][0], name, size_bytes, monotonic() - began)
        return True

    def _by_shortcut(
        self, found: Any, basis: list[Any] | None, root: str, shortcut: CachedRoute, asked: PlainPath,
        scope: Any, proto: Any, began: float,
    ) -> bool:  # fmt: skip
        """Respond using a cached route. If it is outdated, use the full handler instead and return False."""
        file = shortcut.file
        is_closed = self.lookups.private and any(map(self._takes_token, (file.name, root + asked.name)))
        # `basis` holds the current versions of the files that the route depends on, if they were looked up.
        if found is None or not found[4] or is_closed or not (basis is None or shortcut.holds(basis)):
            self._shortcuts.forget(root, scope)
            self._begin_task(self.answer(scope, proto))
            return False
        if basis is not None:
            shortcut.checked_at = began
        if self._led(asked.quoted, found[4], scope, proto, began):
            return True
        size_bytes = self._delivery.at_once(scope, proto, file.key, found[0], file.variant)
        if size_bytes < 0:
            request = PageRequest(
                scope, proto, scope.path, root, shortcut.rules, shortcut.auth, began, file=file
            )
            self._begin_task(self.answer(scope, proto, (request, Page(shortcut.page, *found))))
        else:
            self._books.served(found[4][0], shortcut.page, size_bytes, monotonic() - began)
        return True

    def _led(self, quoted: str, holders: list[int], scope: Any, proto: Any, began: float) -> bool:
        """Redirect the client to a web server that stores the page. Return False if not redirected."""
        if self._leads is None or (headers := self._leads(quoted, scope.query_string, holders)) is None:
            return False
        proto.response_empty(302, headers)
        self._books.redirected(monotonic() - began)
        return True

    def _begin_task(self, work: Coroutine[Any, Any, None]) -> None:
        task = self._loop.create_task(work)
        # The event loop holds only weak references to tasks.
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def _takes_token(self, name: str) -> bool:
        return is_private(name, self.lookups.private or ())
