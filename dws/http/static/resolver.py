"""Resolving a URL by the conventions of static sites: index.html, 404.html, `_redirects` and passwords.

The resolver only finds out what a request would get and which credentials that takes. It never sees the
credentials, so its result holds for every client. The query string has no special meaning to dws.
"""

from functools import partial
from typing import Final

from dws.access.basic_auth import AuthFiles
from dws.access.password_settings import protection_of
from dws.access.site_rules import NO_RULES, Redirect, Rules
from dws.access.visibility import visibility
from dws.client.lookup import LocatedPage
from dws.errors import Unreachable
from dws.gateway.content import builtin_pages
from dws.gateway.content.builtin_pages import PAGE_HEADERS
from dws.gateway.content.conditional import private_headers
from dws.gateway.content.release_affinity import NEW_VISITOR, Visitor
from dws.gateway.link import ClusterLink
from dws.gateway.sites.listing import hide_protected, list_folder, render_listing
from dws.gateway.sites.site_view import Found, SiteView
from dws.http.app_proxy.router import AppRouter
from dws.http.static.routes import PageTarget, Reply, Route, RouteKey
from dws.httpd.headers import ANY_ORIGIN, NO_STORE, Headers, HttpError, url_path
from dws.primitives.cache import Section
from dws.protocol.namespace import Kind, kind_of
from dws.protocol.urls import (
    INDEX,
    VERSIONS,
    WHY,
    candidates,
    is_rules_file,
    name_error_status,
    names_read_by,
    normalize_path,
    not_found_pages,
    page_name_error,
    parse_version_path,
)
from dws.tenancy.history import folder_of, history_of
from dws.tenancy.preview_hosts import parse_preview_host
from dws.tenancy.records import ROOT

#: The expiry time of a route that depends on more than its lookups, and so cannot be reused.
_UNCACHEABLE: Final = 0.0
_PAGE_BYTES: Final = 600
#: The share of the cache that remembers served versions. They are rarely read, so any scan would evict them.
_SERVED_SHARE: Final = 1 / 16


class Resolver:
    """A resolver of URLs to routes. Its methods raise DwsError if the cluster cannot answer.

    Args:
        listings: If True, a folder without an index page gets a directory listing.
        url: The public URL of this process.
    """

    def __init__(self, link: ClusterLink, apps: AppRouter, *, listings: bool, url: str) -> None:
        self._link = link
        self._apps = apps
        self._listings = listings
        self._url = url
        self._cluster = ""
        own_cache = link.cache.split_off(_SERVED_SHARE if link.bodies.local is not None else 0.0)
        self._served_publicly: Section[tuple[str, int], LocatedPage] = Section(own_cache)
        """The page versions that this web server has served without a password or token."""

    async def resolve(self, key: RouteKey) -> Route:
        if key.path.startswith(VERSIONS) and not key.host:
            return await self._version_url(key.path)
        if not key.is_read:
            return await self.app_access(key.root + key.path, key.host)
        name = key.root + key.path + (INDEX if key.path.endswith("/") else "")
        view = self._view(key.visitor, key.root, name)
        route = Route(None, lookups=view.lookups)
        if not (reason := page_name_error(name)):
            route.target = await self._site_url(key, name, view, route)
        elif kind_of(name) not in (Kind.RELEASE, Kind.LOCK):
            route.target = _html(name_error_status(name), builtin_pages.bad_name(reason))
        elif headers := await view.preview(key.path, key.query):
            route.target, route.uses_query = _switch_release(key.visitor, headers), True
        else:
            render = builtin_pages.not_on_domain if key.host else builtin_pages.not_found
            route.target = _html(404, render(key.path))
        route.expires_at = view.expires_at
        return route

    async def app_access(self, path: str, host: str) -> Route:
        """Return a route with the live site's access rules for the full path of a request to an app."""
        name = path + (INDEX if path.endswith("/") else "")
        if reason := page_name_error(name):
            raise HttpError(name_error_status(name), f"the path {reason}")
        return (await self.as_shown(name, host))[1]

    def settings_access(self, path: str, host: str) -> Route:
        """Return a route with the access rules that the configuration alone gives a path."""
        route = Route(None)
        self._require_access(self._view(NEW_VISITOR, "", path), route, path, {}, host)
        return route

    async def as_shown(self, name: str, host: str = "") -> tuple[LocatedPage | None, Route]:
        """Return the page that a new visitor gets under a name, if any, and a route with its access rules."""
        view = self._view(NEW_VISITOR, "", name)
        found = await view.locate([name])
        route = Route(None, lookups=view.lookups, expires_at=view.expires_at)
        self._require_access(view, route, name, found.auth, host)
        return found.pages.get(name), route

    async def reserved(self, path: str) -> Route:
        """Return a route with the access rules of a path below /_dws/, and of any page that it names."""
        route = Route(None, names_read_by(path))
        name = route.names[-1] + (INDEX if path.endswith("/") else "")
        if path.startswith(WHY) and not page_name_error(name):
            _, of_page = await self.as_shown(name)
            route.names, route.passwords = (*route.names, *of_page.names), of_page.passwords
        return route

    def is_private(self, name: str) -> bool:
        """Return True if a page is known to need a token or password, or is internal to dws."""
        if not (kind_of(name).is_listed and visibility(self._link.watch.config, name).is_open):
            return True
        auth = self._link.site_files.last_seen_passwords(name)
        return protection_of(self._link.watch.config, name, auth) is not None

    async def _site_url(
        self, key: RouteKey, name: str, view: SiteView, route: Route
    ) -> Reply | PageTarget | None:
        """Return the target of a valid URL of a site, and add its access rules to `route`."""
        root, path = key.root, key.path
        preview = parse_preview_host(self._link.watch.config, key.host)
        own = [] if is_rules_file(name) else [name]
        found = await view.locate(own)
        if (first := found.first(own)) is None:
            # For a directory that was requested without its trailing slash, also try its index page.
            own = candidates(root + path)
            names = own if path.endswith("/") else own + candidates(f"{name}/")
            found = await view.locate(names or [name])
            first = found.first(names)
        # Access is required even to learn that a page does not exist.
        route.names, route.is_private = (name,), view.is_private or preview is not None
        self._require_access(view, route, first or name, found.auth, key.host)
        if first is None and preview and root and path.startswith(f"{root}/"):
            # Without a domain of its own, a site links to its pages by their full names.
            has_domain = preview.domain is not None and preview.domain.prefix != ROOT
            if not has_domain and await self._exists(view, route, path, key.host):
                return _redirect(key, route, path.removeprefix(root))
        rules = await view.rules(found)
        origin = f"{'https' if key.visitor.is_https else 'http'}://{key.host}" if key.host else ""
        rule = rules.target(path, key.query, page_exists=first is not None, origin=origin)
        may_apply = first is None or rules.has_forced
        route.uses_query = isinstance(rule, Redirect) or (rules.matches_queries and may_apply)
        if isinstance(rule, Redirect):
            headers = [("location", rule.location), ANY_ORIGIN, ("cache-control", "no-cache")]
            return Reply(rule.status, private_headers(headers) if route.is_private else headers)
        if rule is not None:
            # Rules are not applied to the target of a rewrite, so none can loop.
            rewritten = normalize_path(rule.path)
            names = [] if self._apps.route(root, rewritten) else candidates(root + rewritten)
            found_there = await view.locate(names)
            if there := found_there.first(names):
                return await self._page(key, view, route, rules, found_there, there, rule.status, own)
        elif first in own:
            return await self._page(key, view, route, rules, found, first, 200, own)
        elif first is not None:
            return _redirect(key, route, f"{path}/")
        return await self._missing(key, view, route, rules, found.auth)

    async def _exists(self, view: SiteView, route: Route, path: str, host: str) -> bool:
        """Return True if a full path leads to a page, and add that page's access rules to `route`."""
        names = candidates(path) + ([] if path.endswith("/") else candidates(f"{path}/"))
        found = await view.locate(names)
        self._require_access(view, route, found.first(names) or path, found.auth, host)
        return found.first(names) is not None

    async def _missing(
        self, key: RouteKey, view: SiteView, route: Route, rules: Rules, auth: AuthFiles
    ) -> Reply | PageTarget | None:
        """Handle a path without a page: try the app at `/`, a listing, `a.html` for `a/`, then 404.html."""
        if key.has_root_app:
            return None
        if self._listings and (listing := await self._listing(key, view, route, auth)):
            return listing
        if key.path.endswith("/") and key.path != "/":
            if not page_name_error(name := f"{key.root}{key.path[:-1]}.html"):
                found = await view.locate([name])
                if name in found.pages:
                    self._require_access(view, route, name, found.auth, key.host)
                    return _redirect(key, route, key.path[:-1])
        names = not_found_pages(key.root, key.path)
        found = await view.locate(names)
        for name in filter(found.pages.__contains__, names):
            if found.pages[name].holders:
                return await self._page(key, view, route, rules, found, name, 404, [])
            view.expires_at = _UNCACHEABLE
        if key.host:
            return _html(404, builtin_pages.not_on_domain(key.path))
        if view.is_deployed:
            return _html(404, builtin_pages.not_in_release(key.path))
        if key.path != "/":
            return _html(404, builtin_pages.not_found(key.path))
        view.expires_at = _UNCACHEABLE
        if count := (await self._link.lookups.status()).pages:
            return _html(404, builtin_pages.no_index(count))
        return _html(200, builtin_pages.empty(self._url))

    async def _listing(self, key: RouteKey, view: SiteView, route: Route, auth: AuthFiles) -> Reply | None:
        """Return a directory listing, or a redirect that adds the slash. None if the path is no folder."""
        view.expires_at = _UNCACHEABLE
        name = key.root + key.path
        prefix = name if name.endswith("/") else f"{name}/"
        folder = await view.folder(prefix) or await list_folder(self._link.lookups.ask, prefix)
        seen = partial(visibility, self._link.watch.config, host=key.host)
        if seen(name).is_open:
            folder.files = [each for each in folder.files if seen(each.name).is_open]
            folder.folders = [each for each in folder.folders if seen(f"{prefix}{each}/").is_open]
        hide_protected(folder, name, auth, view.protection)
        if not folder.files and not folder.folders:
            return None
        if name != prefix:
            return _redirect(key, route, f"{key.path}/")
        return _html(200, render_listing(key.path, folder))

    async def _page(
        self, key: RouteKey, view: SiteView, route: Route, rules: Rules, found: Found, name: str, status: int,
        own_names: list[str],
    ) -> PageTarget:  # fmt: skip
        """Return the page `name` as a target. `own_names` are the names that the URL itself can mean."""
        is_substitute = status != 200 or name not in own_names
        # A rewrite may lead from a public path to a protected page. It also takes a second lookup, which may
        # find a newer page with a newer password.
        route.is_private |= view.is_private
        self._require_access(view, route, name, found.auth, key.host)
        if route.is_private and name not in route.names[1:]:
            # The right to look up the URL /a, which a grant for /a/ gives, does not cover a page named /a.
            route.names = (*route.names, name)
        page, released = found.pages[name], await view.released_file(name)
        if page.name == name and not key.host:
            self._remember_if_public(route, page)
        # Clients do not send a token, password or cookie to another host. A browser may also have another
        # release cookie there, and Chromium discards a script cached from here if a redirect leads to a 304.
        is_pinned = released is not None and key.visitor.navigates is False and bool(key.visitor.cookies)
        may_redirect = status == 200 and not (route.is_private or is_pinned or key.host)
        return PageTarget(
            page, name, rules, found.auth, released, status, is_substitute, route.is_private, may_redirect
        )

    async def _version_url(self, path: str) -> Route:
        """Resolve a /_dws/version/ URL. The version must be current, or have been public at this web server.

        Any other version may have been protected by a password that has been removed since.
        """
        not_found = _html(404, builtin_pages.not_found(path))
        wanted = parse_version_path(path)
        # Pages below an app's prefix are never served directly, because the app may store data there.
        if wanted is None or is_rules_file(wanted.name) or self._apps.route("", wanted.name):
            return Route(not_found, names_read_by(path), expires_at=_UNCACHEABLE)
        self._cluster = self._cluster or (await self._link.lookups.status()).cluster.hex()
        name, view = wanted.name, self._view(NEW_VISITOR, "", wanted.name)
        # A bucket with history stores old versions for long, and visitors must not see them.
        keeps_versions = history_of(self._link.watch.config.buckets, folder_of(name)).keeps_versions
        page = None if keeps_versions else self._served_publicly.get((name, wanted.version))
        try:
            found = await view.locate([name])
        except Unreachable:
            if page is None:
                raise
            found, view.expires_at = Found({}, self._link.site_files.last_seen_passwords(name)), _UNCACHEABLE
        route = Route(not_found, (path,), lookups=view.lookups, expires_at=view.expires_at)
        self._require_access(view, route, name, found.auth)
        if page is None or not self._link.bodies.is_held(page):
            page = found.pages.get(name)
        is_wanted = page and (self._cluster, page.version) == (wanted.cluster, wanted.version)
        if page is not None and is_wanted and not view.is_deployed:
            self._remember_if_public(route, page)
            route.target = PageTarget(page, name, NO_RULES, {}, is_private=route.is_private, is_exact=True)
        return route

    def _remember_if_public(self, route: Route, page: LocatedPage) -> None:
        if self._link.bodies.local is not None and page.holders and not route.is_private:
            self._served_publicly.put((page.name, page.version), page, _PAGE_BYTES + 2 * len(page.name))

    def _view(self, visitor: Visitor, root: str, name: str) -> SiteView:
        link = self._link
        return SiteView(link.lookups, link.site_files, link.watch.config, visitor, root, name)

    def _require_access(
        self, view: SiteView, route: Route, name: str, auth: AuthFiles, host: str = ""
    ) -> None:
        """Add the token or password that a page requires to a route. `host` is the request's domain."""
        if name not in route.names:
            route.names = (*route.names, name)
        # A request has only one Authorization header, so the operator's token overrides the site's password.
        if not visibility(self._link.watch.config, name, host).is_open:
            route.is_private = True
        elif (rule := view.protection(name, auth)) is not None:
            route.is_private = True
            if rule not in route.passwords:
                route.passwords = (*route.passwords, rule)


def _html(status: int, text: str) -> Reply:
    return Reply(status, PAGE_HEADERS, text.encode())


def _switch_release(visitor: Visitor, redirect: Headers) -> Reply:
    """Return the redirect into or out of a preview, as a page if a browser must forget its cached files."""
    fields = dict(redirect)
    if not (visitor.navigates and "clear-site-data" in fields):
        return Reply(302, redirect)
    body = builtin_pages.switching_release(fields.pop("location"))
    return Reply(200, [*fields.items(), *builtin_pages.SWITCH_HEADERS], body.encode())


def _redirect(key: RouteKey, route: Route, path: str) -> Reply:
    """Return a redirect that adds or removes a trailing slash, so that the page's relative links work."""
    route.uses_query = True
    query = f"?{key.query}" if key.query else ""
    return Reply(302, [("location", f"{url_path(path)}{query}"), NO_STORE, ANY_ORIGIN])
