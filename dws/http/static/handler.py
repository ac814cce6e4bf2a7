"""The handler of GET and HEAD requests for a site's pages, used by both gateways and web servers.

It resolves a path by the conventions of static sites: index.html, 404.html, _redirects and passwords. The
query string belongs to the site, and has no special meaning to dws.

Each request gets the current version of a page or an error. The version comes from the balancer, or from a
cache that a balancer lease keeps valid. Only a gateway configured to allow stale pages may serve older ones.
"""

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from time import monotonic
from typing import Any, Final

from msgspec.structs import replace

from dws.client.download import Page
from dws.errors import DwsError, Unavailable, Unreachable, WrongCluster
from dws.http.app_proxy.translate import is_websocket_upgrade
from dws.http.auth.basic_auth import AuthFiles, auth_rule_for
from dws.http.auth.permission import HttpError, Permission, authorization, send_error
from dws.http.content import builtin_pages
from dws.http.content.builtin_pages import PAGE_HEADERS, RETRY_AFTER
from dws.http.content.conditional import private_headers
from dws.http.content.release_affinity import NAVIGATION, visitor_of
from dws.http.content.urls import (
    INDEX,
    VERSION_PATH_MAX_CHARS,
    WHY,
    candidates,
    is_rules_file,
    name_error_status,
    normalize_path,
    not_found_pages,
    page_name_error,
    parse_version_path,
)
from dws.http.sites.listing import Folder, hide_protected, list_folder, render_listing
from dws.http.sites.lookup import LookupResult, NotInSync
from dws.http.sites.release_reader import ReleaseReader
from dws.http.sites.release_view import ReleaseView
from dws.http.sites.rules import NO_RULES, Redirect
from dws.http.static.delivery import PageRequest
from dws.http.static.fast_path import FastPath, MetricsRecorder, Redirector
from dws.http.static.local_store import LocalStore
from dws.http.static.response_cache import ResponseCache
from dws.httpd.headers import ANY_ORIGIN, NO_STORE, TEXT_HEADERS, url_path
from dws.httpd.writer import ClientGone
from dws.names import is_in_releases
from dws.sdk.transport.asyncio_runner import LoopRunner
from dws.sdk.transport.leader_rpc import LeaderCalls

_log = logging.getLogger("dws.http.site")

#: The maximum attempts to serve a page that keeps being replaced while it is read.
_TRIES: Final = 3
_AGAIN_WITHIN_S: Final = 2.0
#: Warnings are rate-limited, because every request fails for the same reason while the balancer is down.
_WARN_EVERY_S: Final = 1.0
#: Versions that a web server remembers having served without a password or token.
_PUBLIC_VERSIONS_MAX: Final = 16_384


class SiteHandler(FastPath):
    """The handler of GET and HEAD requests for pages, with redirects, passwords and directory listings.

    Args:
        balancer: The balancer's endpoint for clients.
        local: The disk store of the web server that this process belongs to, if any.
        leads: A function that builds redirects to web servers. If None, pages are served here.
        sites: Maps a host name to the name prefix of its pages.
        listings: If True, a folder without an index page gets a directory listing.
        url: The public URL of this process.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        calls: LeaderCalls,
        balancer: str,
        *,
        runner: LoopRunner,
        books: MetricsRecorder,
        replays: ResponseCache,
        local: LocalStore | None = None,
        leads: Redirector | None = None,
        sites: dict[str, str] | None = None,
        listings: bool = False,
        url: str = "",
        permission: Permission | None = None,
    ) -> None:
        super().__init__(loop, calls, balancer, runner, books, replays, local, leads, sites, permission)
        self._local = local
        self._listings = listings
        self._url = url
        self._calls = calls
        self._reader = ReleaseReader(self.lookups, self._delivery.fetching)
        self.rest: Callable[[Any, Any, str], Awaitable[bool]] = _nobody
        """The fallback handler for a path that has no page. It returns True if it has responded."""
        self.is_hidden: Callable[[str, str], bool] = lambda site, path: False
        """A predicate that is True for paths that belong to a hosted app, whose pages must not be served."""
        self._warned_at = -_WARN_EVERY_S
        self._served_publicly: OrderedDict[tuple[str, int], None] = OrderedDict()

    async def answer(self, scope: Any, proto: Any, found: tuple[PageRequest, Page] | None = None) -> None:
        """Handle a GET or HEAD of a path outside /_dws/. `found` is the page, if it was just looked up."""
        began = monotonic() if found is None else found[0].began
        left = _TRIES
        try:
            while True:
                try:
                    if found is not None:
                        await self._send(*found)
                    else:
                        await self._answer(scope, proto, began)
                    return
                except NotInSync as error:
                    # This happens briefly after a balancer failover.
                    if monotonic() - began > self._calls.patience_s:
                        raise
                    await asyncio.sleep(error.retry_s)
                except Unavailable:
                    found = None
                    left -= 1
                    # If the page was replaced while it was read, a new lookup finds the new version. After a
                    # slow failure, a retry is unlikely to help.
                    if not left or monotonic() - began > _AGAIN_WITHIN_S:
                        raise
        except ClientGone:
            pass
        except HttpError as error:
            send_error(proto, scope.method, error)
        except DwsError as error:
            self.not_now(proto, error)
        except Exception:
            _log.exception("%s %s", scope.method, ascii(scope.path[:200]))
            self._books.failed()
            proto.response_str(500, TEXT_HEADERS, "internal server error; see the server log\n")

    async def _answer(self, scope: Any, proto: Any, began: float) -> None:
        path, root = normalize_path(scope.path), self.root_of(scope)
        is_directory = path.endswith("/")
        name = root + path + (INDEX if is_directory else "")
        view = ReleaseView(self._passwords, self._reader, scope.headers, root, name)
        if is_in_releases(name):
            if headers := await view.preview():
                proto.response_empty(302, headers)
            else:
                send_page(proto, scope.method, 404, builtin_pages.not_found(path))
            return
        if fault := page_name_error(name):
            send_page(proto, scope.method, name_error_status(name), builtin_pages.bad_name(fault))
            return
        own = candidates(root + path)
        # For a directory that was requested without its trailing slash, also try its index page.
        names = own if is_directory else own + candidates(f"{name}/")
        lookup = await view.locate(names)
        first = lookup.first(names)
        # Check access before revealing anything about the page, even that it does not exist.
        self._check(scope, name)
        is_closed = self._admit(scope, first or name, lookup.auth) or view.is_private
        rules = await (view.rules(lookup) if view.basis else self._rules.located(root, lookup))
        request = PageRequest(scope, proto, path, root, rules, lookup.auth, began, is_private=is_closed)
        target = rules.target(path, scope.query_string, page_exists=first is not None)
        if isinstance(target, Redirect):
            headers = [("location", target.location), ANY_ORIGIN, ("cache-control", "no-cache")]
            proto.response_empty(target.status, private_headers(headers) if is_closed else headers)
        elif target is not None:
            await self._rewritten(request, view, target.path, target.status)
        elif first is None:
            await self._missing(request, view)
        elif first in own:
            stored = lookup.pages[first].name
            # Do not cache a route to an undeployed `about.html`: a later upload of `about` takes precedence.
            is_settled = view.basis and not rules.has_forced and (first == name or stored != first)
            if is_settled and not (is_closed or self._stays_here(scope)):
                self._shortcuts.keep(request, stored, lookup.files[first], view.basis)
            await self._found(_for_page(request, view, lookup, first), lookup, first)
        else:
            self._to_directory(scope, proto, path)

    async def _found(self, request: PageRequest, lookup: LookupResult, name: str) -> None:
        """Serve an existing page, or redirect the client to a web server that stores it."""
        page = lookup.pages[name]
        if not page.holders:
            lookup.check_in_sync(page)
            later = lookup.later.get(page.name)
            last = (later.last if later is not None else "") or "a server that has left the cluster"
            self._unavailable(request.proto, f"No live server holds this page; it was last on {last}.")
            return
        is_closed = self._admit(request.scope, name, request.auth) or request.is_private
        # Clients do not send a token, password or cookie to another host, so never redirect those.
        scope, proto = request.scope, request.proto
        may_lead = request.status == 200 and not is_closed and not (request.file and self._stays_here(scope))
        if not (may_lead and self._led(url_path(request.path), page.holders, scope, proto, request.began)):
            await self._send(request, page)

    def _stays_here(self, scope: Any) -> bool:
        """Return True if a redirecting gateway must serve an asset itself, because of a release cookie.

        The browser may have a different cookie for the web server, and Chromium discards a script that it
        cached from the gateway if a redirect leads to a 304.
        """
        visitor = visitor_of(scope.headers)
        return self._leads is not None and visitor.navigates is False and bool(visitor.cookies)

    async def _rewritten(self, request: PageRequest, view: ReleaseView, path: str, status: int) -> None:
        """Serve the target page of a rewrite rule. Rules are not applied to the target, so none can loop."""
        path = normalize_path(path)
        names = [] if self.is_hidden(request.root, path) else candidates(request.root + path)
        lookup = await view.locate(names)
        if name := lookup.first(names):
            await self._found(_for_page(request, view, lookup, name, status), lookup, name)
        else:
            await self._missing(request, view)

    async def _missing(self, request: PageRequest, view: ReleaseView) -> None:
        """Handle a path without a page: try the app at `/`, a folder listing, then the nearest 404.html."""
        if view.basis and request.is_private and is_websocket_upgrade(request.scope):
            # Requests to apps are checked with `is_private`, which does not know the passwords in releases.
            self._permission.check_origin(request.scope)
        if request.status == 200 and await self.rest(request.scope, request.proto, request.path):
            return
        if self._listings and await self._listed(request, view):
            return
        names = not_found_pages(request.root, request.path)
        lookup = await view.locate(names)
        for name in names:
            if (page := lookup.pages.get(name)) and page.holders:
                await self._send(_for_page(request, view, lookup, name, 404), page)
                return
        proto, method = request.proto, request.scope.method
        if view.is_deployed:
            send_page(proto, method, 404, builtin_pages.not_in_release(request.path))
        elif request.path != "/":
            send_page(proto, method, 404, builtin_pages.not_found(request.path))
        elif count := (await self.lookups.status()).pages:
            send_page(proto, method, 404, builtin_pages.no_index(count))
        else:
            send_page(proto, method, 200, builtin_pages.empty(self._url))

    async def _listed(self, request: PageRequest, view: ReleaseView) -> bool:
        """Send a directory listing, or redirect to add the slash. Return False if the path is no folder."""
        path, proto = request.path, request.proto
        is_directory = path.endswith("/")
        prefix = request.root + path + ("" if is_directory else "/")
        folder = await view.folder(prefix) or await list_folder(self.lookups.ask, prefix)
        self._leave_out_private(folder, request.root + path)
        hide_protected(folder, request.root + path, request.auth)
        if not folder.files and not folder.folders:
            return False
        if is_directory:
            send_page(proto, request.scope.method, 200, render_listing(path, folder))
        else:
            self._to_directory(request.scope, proto, path)
        return True

    def _leave_out_private(self, folder: Folder, name: str) -> None:
        """Remove entries that require a token from a listing, unless its folder requires one too."""
        if self.lookups.private and not self._takes_token(name):
            folder.files = [each for each in folder.files if not self._takes_token(each.name)]
            above = name.rstrip("/")
            folder.folders = [each for each in folder.folders if not self._takes_token(f"{above}/{each}/")]

    def _to_directory(self, scope: Any, proto: Any, path: str) -> None:
        """Redirect to the same path with a trailing slash, so that relative links in the folder work."""
        query = f"?{scope.query_string}" if scope.query_string else ""
        proto.response_empty(302, [("location", f"{url_path(path)}/{query}"), NO_STORE, ANY_ORIGIN])

    async def _send(self, request: PageRequest, page: Page) -> None:
        # Check the page itself too, because a rewrite may have led to it from a public path.
        if self._admit(request.scope, request.name_of(page), request.auth):
            request = replace(request, is_private=True)
        if self._local is not None and not request.is_private:
            self._served_publicly[page.name, page.version] = None
            if len(self._served_publicly) > _PUBLIC_VERSIONS_MAX:
                self._served_publicly.popitem(last=False)
        try:
            sent = await self._delivery.send(request, page)
        except Unavailable:
            self.holding.forget(page.name)
            raise
        # If the rules changed while the page was loading, the response that was just cached is outdated.
        has_roots_rules = not request.is_exact and request.file is None
        is_outdated = has_roots_rules and not self._rules.are_current(request.root, request.rules)
        if is_outdated and (held := self._delivery.memory.get(page.name, page.version)):
            held.answers.clear()
        took_s = monotonic() - request.began
        if sent.is_fetched:
            self._books.fetched(took_s)
        else:
            holder = page.holders[0] if page.holders else 0
            self._books.served(holder, page.name, sent.size_bytes, took_s, sent.is_first)

    @property
    def is_open(self) -> bool:
        """True if no page can require a token: the cluster has no security keys and no private paths."""
        return self.lookups.private == () and not self._permission.has_keys

    def learn_private(self) -> None:
        """Refresh the list of private path prefixes in the background, for requests that look up no page."""
        self._begin_task(self._learn_private())

    async def _learn_private(self) -> None:
        with suppress(DwsError):
            # A request that needs the list repeats the lookup and reports the error.
            await self.lookups.learn_private()

    async def check_read(self, scope: Any, *names: str) -> None:
        """Raise HttpError unless the request may read `names`, or DwsError if the balancer cannot tell."""
        if self._permission.has_keys:
            await self.lookups.learn_private()
        self._check(scope, *names)
        if names[0].startswith(WHY):
            name = names[-1] + (INDEX if names[-1].endswith("/") else "")
            if not page_name_error(name):
                self._admit(scope, name, (await self.as_shown(name))[1])

    async def check_token(self, scope: Any, name: str) -> None:
        """Raise HttpError if `name` is private and the request has no token for it. Raises DwsError."""
        await self.lookups.learn_private()
        self._check(scope, name)

    async def check_token_and_password(self, scope: Any, name: str) -> None:
        """Raise HttpError unless the request's credentials would allow a GET of `name`. Raises DwsError."""
        name += INDEX if name.endswith("/") else ""
        if fault := page_name_error(name):
            raise HttpError(name_error_status(name), f"the path {fault}")
        _, auth = await self.as_shown(name)
        self._admit(scope, name, auth)

    async def as_shown(self, name: str) -> tuple[str | None, AuthFiles]:
        """Return a page's storage name (None if its site's active release lacks it) and its passwords."""
        auth = await self._passwords.auth(name)
        if not self._passwords.has_releases(name):
            return name, auth
        lookup = await ReleaseView(self._passwords, self._reader, NAVIGATION, "", name).locate([name])
        return lookup.pages[name].name if name in lookup.pages else None, lookup.auth

    def _admit(self, scope: Any, name: str, auth: AuthFiles) -> bool:
        """Check a page's token or password, and return True if it has one. Raises HttpError if denied."""
        # A request has only one Authorization header, so the operator's token overrides the site's password.
        if self._takes_token(name):
            self._check(scope, name)
            return True
        lock = auth_rule_for(name, auth)
        if lock is not None and (refusal := lock.refusal(authorization(scope))):
            raise HttpError.of(refusal)
        return lock is not None

    def _check(self, scope: Any, *names: str) -> None:
        self._permission.check_read(scope, self.lookups.private or (), *names)

    def is_private(self, name: str) -> bool:
        """Return True if the page is known to need a token or password, or is internal deploy data."""
        return is_in_releases(name) or self._takes_token(name) or self._passwords.is_locked(name)

    async def version(self, scope: Any, proto: Any, path: str) -> None:
        """Serve a /_dws/version/ URL, if that page version is current or was served publicly here before."""
        began = monotonic()
        asked = parse_version_path(path) if len(path) <= VERSION_PATH_MAX_CHARS else None
        if asked is not None and not is_rules_file(asked.name):
            name = asked.name
            page = await self._exact(*asked)
            # Look up the passwords after the page, so that they are not older than the page.
            stored, auth = await self.as_shown(name)
            self._admit(scope, name, auth)
            if page is not None and stored == name:
                await self._send(
                    PageRequest(scope, proto, name, "", NO_RULES, auth, began, is_exact=True), page
                )
                return
        send_page(proto, scope.method, 404, builtin_pages.not_found(path))

    async def _exact(self, cluster: str, version: int, name: str) -> Page | None:
        if not self._cluster:
            self._cluster = (await self.lookups.status()).cluster.hex()
        if cluster != self._cluster:
            return None
        # Any other version must be the visible one: the password that protected it may have been removed.
        if self._local is not None and (name, version) in self._served_publicly:
            # The cache comes first, because the store's index lists a new page only after up to a second.
            held = self._delivery.memory.get(name, version)
            if record := held.record if held else self._local.record(name, version):
                return Page(name, version, record.size, record.digest, record.list_digest, [])
        [found] = (await self.lookups.locate_together([name])).pages
        return Page(name, *found) if found is not None and found[0] == version else None

    def not_now(self, proto: Any, error: DwsError) -> None:
        now = monotonic()
        if now - self._warned_at >= _WARN_EVERY_S:
            self._warned_at = now
            step = ". To serve that cluster, restart this node" if isinstance(error, WrongCluster) else ""
            _log.warning("responded with 503: %s%s", error, step)
        if isinstance(error, Unreachable):
            self._unavailable(proto, "The cluster's balancer is not responding. It may be starting.")
        else:
            self._unavailable(proto, f"{str(error)[:1].upper()}{str(error)[1:]}.")

    def _unavailable(self, proto: Any, why: str) -> None:
        self._books.failed()
        proto.response_str(503, [*PAGE_HEADERS, RETRY_AFTER], builtin_pages.unavailable(why))


async def _nobody(scope: Any, proto: Any, path: str) -> bool:
    return False


def send_page(proto: Any, method: str, status: int, text: str) -> None:
    """Send an HTML page generated by dws, such as an error page. A HEAD request gets only the headers."""
    if method == "HEAD":
        length = ("content-length", str(len(text.encode())))
        proto.response_empty(status, [*PAGE_HEADERS, length])
    else:
        proto.response_str(status, PAGE_HEADERS, text)


def _for_page(
    request: PageRequest, view: ReleaseView, lookup: LookupResult, name: str, status: int = 200
) -> PageRequest:
    is_private, file = request.is_private or view.is_private, lookup.files.get(name)
    return replace(request, status=status, auth=lookup.auth, is_private=is_private, file=file)
