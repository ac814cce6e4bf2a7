"""Resolving a URL by the conventions of static sites: index.html, 404.html, `_redirects` and passwords.

The resolver only finds out what a request would get and which credentials that takes. It never sees the
credentials, so its result holds for every client. The query string has no special meaning to dws.
"""

from functools import partial
from typing import Final, NamedTuple

from msgspec.structs import replace

from dws.access.basic_auth import AuthFiles
from dws.access.password_settings import protection_of
from dws.access.site_rules import NO_RULES, FolderRules, Redirect, Rewrite, Rules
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
from dws.http.app_proxy.header_rules import header_rules
from dws.http.app_proxy.router import AppRoute, AppRouter
from dws.http.static.attribution import domain_site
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
    uncompressed,
)
from dws.tenancy.config import DEFAULTS, top_folder
from dws.tenancy.history import folder_of, history_of
from dws.tenancy.preview_hosts import parse_preview_host
from dws.tenancy.records import ROOT

#: The expiry time of a route that depends on more than its lookups, and so cannot be reused.
_UNCACHEABLE: Final = 0.0
_PAGE_BYTES: Final = 600
#: The share of the cache that remembers served versions. They are rarely read, so any scan would evict them.
_SERVED_SHARE: Final = 1 / 16

_Target = Reply | PageTarget | AppRoute


class _Site(NamedTuple):
    """The view of the site that a path belongs to, with the site's prefix and rules."""

    view: SiteView
    prefix: str
    rules: Rules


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

    async def resolve(self, key: RouteKey, *, ignores_case: bool = True) -> Route:
        """Return the route of a URL that is not below the prefix of an app."""
        if key.path.startswith(VERSIONS) and not key.host:
            return await self._version_url(key.path)
        if not key.is_read:
            return await self._other_method(key)
        name = _name_of(key.root + key.path)
        view = self._view(key.visitor, key.root, name)
        route = Route(None, lookups=view.lookups)
        if not (reason := page_name_error(name)):
            route.target = await self._site_url(key, name, view, route, ignores_case)
        elif kind_of(name) not in (Kind.RELEASE, Kind.LOCK):
            route.target = _html(name_error_status(name), builtin_pages.bad_name(reason))
        elif headers := await view.preview(key.path, key.query):
            route.target, route.uses_query = _switch_release(key.visitor, headers), True
        else:
            render = builtin_pages.not_on_domain if key.host else builtin_pages.not_found
            route.target = _html(404, render(key.path))
        route.expires_at = min(route.expires_at, view.expires_at)
        return route

    async def resolve_proxy(self, key: RouteKey, app: AppRoute) -> Route:
        """Return the route of a URL below the prefix of a proxy."""
        route = Route(None)
        site = await self._site_of_app(key, route, app)
        # A grant for the URL is enough, because the app has no index page to read.
        route.names = (key.root + key.path,)
        route.target = await self._proxy_target(key, route, site, app)
        return route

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
        self, key: RouteKey, name: str, view: SiteView, route: Route, ignores_case: bool
    ) -> _Target:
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
        if view.is_replaced and await _is_overruled(key, route, view, found, first):
            view.leave_replaced_releases()
            return await self._site_url(key, name, view, route, ignores_case)
        # Access is required even to learn that a page does not exist.
        route.names, route.is_private = (name,), view.is_private or preview is not None
        self._require_access(view, route, first or name, found.auth, key.host)
        if first is None and preview and root and path.startswith(f"{root}/"):
            # Without a domain of its own, a site links to its pages by their full names.
            has_domain = preview.domain is not None and preview.domain.prefix != ROOT
            if not has_domain and await self._exists(view, route, path, key.host):
                return _redirect(key, route, path.removeprefix(root))
        rules = await view.rules(found)
        rule = rules.target(path, key.query, page_exists=first is not None, origin=key.origin)
        route.uses_query |= rules.matches_queries and (first is None or rules.has_forced)
        if isinstance(rule, Redirect):
            return _rule_redirect(route, rule)
        if first is None and ignores_case and view.is_deployed and not key.has_root_app:
            if not (rules.has_forced and rules.forced_target(path, key.query, key.origin)):
                if other := await self._in_other_case(key, view, route, names):
                    return other
        if rule is not None:
            if target := await self._rewrite(key, route, _Site(view, view.site, rules), rule, own):
                return target
        elif first in own:
            return await self._page(key, view, route, rules, found, first, 200, own)
        elif first is not None:
            return _redirect(key, route, f"{path}/")
        if key.has_root_app and (app := self._apps.root_route(root, path)):
            if not app.app.may_be_proxy:
                return app
            return await self._proxy_target(key, route, await self._site_of_app(key, route, app), app)
        return await self._missing(key, view, route, rules, found.auth)

    async def _in_other_case(
        self, key: RouteKey, view: SiteView, route: Route, names: list[str]
    ) -> Reply | PageTarget | None:
        """Return a deployed file whose name is among `names` apart from letter case, as Netlify does.

        A file with more protection than the requested path stays hidden. A redirect to the file would loop
        in browsers that have cached Netlify's permanent redirect to the lower-case URL.
        """
        for name in names:
            if (stored := await view.with_capitals(name)) is None:
                continue
            added = name.removeprefix(key.root + key.path)
            path = stored.removeprefix(key.root).removesuffix(added.lstrip("/"))
            other = await self.resolve(replace(key, path=path), ignores_case=False)
            route.lookups += other.lookups
            route.expires_at = min(route.expires_at, other.expires_at)
            route.uses_query |= other.uses_query
            page, config = other.target, self._link.watch.config
            if type(page) is not PageTarget or page.is_substitute or self._apps.route(key.root, path):
                continue
            is_open = all(visibility(config, it, key.host).is_open for it in other.names)
            if is_open and all(it in route.passwords for it in other.passwords):
                if added.startswith("/"):
                    return _redirect(key, route, f"{key.path}/")
                route.is_private |= other.is_private
                return replace(page, rules_path=path, is_private=route.is_private, may_redirect=False)
        return None

    async def _other_method(self, key: RouteKey) -> Route:
        """Return the route of a request that only the target of a rewrite or the root app can accept."""
        name = _name_of(key.root + key.path)
        view = self._view(key.visitor, key.root, name)
        route = Route(None, lookups=view.lookups)
        if not page_name_error(name):
            found = await view.locate([name])
            if view.is_replaced:
                view.leave_replaced_releases()
                found = await view.locate([name])
            site = _Site(view, view.site, await view.rules(found))
            route.expires_at, route.uses_query = view.expires_at, site.rules.matches_queries
            rule = site.rules.target(key.path, key.query, page_exists=False, origin=key.origin)
            if isinstance(rule, Rewrite) and rule.status == 200:
                if app := self._apps.route(key.root, rule.path):
                    self._require_access(view, route, name, found.auth, key.host)
                    route.target = await self._rewrite_to_app(key, route, site, app, rule)
        if route.target is None and (app := self._apps.root_route(key.root, key.path)):
            site = await self._site_of_app(key, route, app)
            route.target = await self._proxy_target(key, route, site, app) if app.app.may_be_proxy else app
        return route

    async def _site_of_app(self, key: RouteKey, route: Route, app: AppRoute) -> _Site:
        """Return the site of an app's path, and add the path's access rules to `route`.

        All releases share the app, so the live rules apply even in a preview.
        """
        name = _name_of(key.root + app.root + (app.path or "/"))
        if reason := page_name_error(name):
            raise HttpError(name_error_status(name), f"the path {reason}")
        view = self._view(NEW_VISITOR, key.root, name)
        view.lookups = route.lookups
        found = await view.locate([name])
        self._require_access(view, route, name, found.auth, key.host)
        site = _Site(view, view.site, await view.rules(found))
        if len(prefix := domain_site(name, self._link.watch.config)[:-1]) > len(site.prefix):
            # Otherwise the gateway's own address would bypass the rules of a site that has no releases.
            inner = self._view(NEW_VISITOR, prefix, name)
            inner.lookups = route.lookups
            if (own := await inner.live_rules()) is not NO_RULES:
                site = _Site(view, prefix, FolderRules(site.rules, prefix[len(key.root) :], own))
        route.uses_query |= site.rules.matches_queries
        return site

    async def _proxy_target(self, key: RouteKey, route: Route, site: _Site, app: AppRoute) -> _Target:
        """Apply the site's rules to a URL that leads to a proxy."""
        rule = site.rules.app_target(key.path, key.query, app.root, key.origin)
        if rule and (target := await self._instead_of_app(key, route, site, rule)):
            if key.is_read or rule.status != 200 or type(target) is not PageTarget or target.status != 200:
                return target
            # The app at the root gets all requests that a page cannot accept.
            if app.root:
                return Reply(405, [("allow", "GET, HEAD"), NO_STORE])
        elif isinstance(rule, Rewrite) and not (app.root or self._apps.route(key.root, rule.path)):
            if target := await self._rewrite_to_app(key, route, site, app._replace(path=rule.path), rule):
                return target
        return app._replace(header_rules=header_rules(site.rules, key.path, app.root, route.is_private))

    async def _instead_of_app(
        self, key: RouteKey, route: Route, site: _Site, rule: Redirect | Rewrite
    ) -> _Target | None:
        """Return where a rule for an app's path leads. An error status holds even if its page is missing."""
        if isinstance(rule, Redirect):
            return _rule_redirect(route, rule)
        target = await self._rewrite(key, route, site, rule, [])
        if type(target) is PageTarget:
            target.may_redirect = False
            if target.released:
                # The page is from the live release, and must not move the visitor out of another one.
                target.released = replace(target.released, cookies=(), cookie_removals=())
        elif rule.status != 200:
            return _html(
                rule.status, builtin_pages.page("Not available", "<p>This URL is not available.</p>")
            )
        return target

    async def _rewrite(
        self, key: RouteKey, route: Route, site: _Site, rule: Rewrite, own_names: list[str]
    ) -> _Target | None:
        """Return the page or app that a rewrite leads to, if any. Rewrites are never chained."""
        path = normalize_path(rule.path)
        if app := self._apps.route(key.root, path):
            return await self._rewrite_to_app(key, route, site, app, rule) if rule.status == 200 else None
        found = await site.view.locate(names := candidates(key.root + path))
        if (name := found.first(names)) is None:
            return None
        return await self._page(key, site.view, route, site.rules, found, name, rule.status, own_names)

    async def _rewrite_to_app(
        self, key: RouteKey, route: Route, site: _Site, app: AppRoute, rule: Rewrite
    ) -> _Target | None:
        """Return the app that a rule of `site` leads to, or None if the app belongs to another site."""
        folder, path = top_folder(app.app.prefix), app.root + app.path
        is_customers = self._link.watch.config.buckets.get(folder, DEFAULTS).is_managed
        if not app.app.prefix.startswith(f"{site.prefix}/") or (folder and is_customers and not site.prefix):
            return None
        live = await self._site_of_app(key, route, app)
        if len(live.prefix) > len(site.prefix):
            return None
        # A rule such as `/v1/* /api/:splat 200` must not open a path that another rule closes.
        closing = live.rules.app_target(path, rule.query or key.query, app.root, key.origin)
        if closing and closing.status != 200:
            return await self._instead_of_app(key, route, live, closing)
        if not self._apps.route(key.root, key.path):
            # The app may also read the requested path as another spelling of a closed one.
            closing = site.rules.app_target(key.path, key.query, "", key.origin)
            if closing and closing.status != 200:
                return await self._instead_of_app(key, route, site, closing)
        headers = header_rules(site.rules, key.path, app.root, route.is_private)
        is_rewritten = path.rstrip("/") != key.path.rstrip("/")
        return app._replace(is_rewritten=is_rewritten, query=rule.query, header_rules=headers)

    async def _exists(self, view: SiteView, route: Route, path: str, host: str) -> bool:
        """Return True if a full path leads to a page, and add that page's access rules to `route`."""
        names = candidates(path) + ([] if path.endswith("/") else candidates(f"{path}/"))
        found = await view.locate(names)
        self._require_access(view, route, found.first(names) or path, found.auth, host)
        return found.first(names) is not None

    async def _missing(
        self, key: RouteKey, view: SiteView, route: Route, rules: Rules, auth: AuthFiles
    ) -> Reply | PageTarget:
        """Handle a path without a page: try a listing, `a.html` for `a/`, then 404.html."""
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


async def _is_overruled(key: RouteKey, route: Route, view: SiteView, found: Found, name: str | None) -> bool:
    """Return True if the live site has a forced rule for a URL or its page that a replaced release lacks."""
    live = await view.live_rules()
    if not live.has_forced:
        return False
    route.uses_query |= live.matches_queries
    old = await view.rules(found)
    for path in {key.path, uncompressed(name.removeprefix(key.root)) if name else key.path}:
        forced = live.forced_target(path, key.query, key.origin)
        if forced and forced != old.target(path, key.query, page_exists=True, origin=key.origin):
            return True
    return False


def _name_of(path: str) -> str:
    return path + INDEX if path.endswith("/") else path


def _rule_redirect(route: Route, rule: Redirect) -> Reply:
    route.uses_query = True
    headers = [("location", rule.location), ANY_ORIGIN, ("cache-control", "no-cache")]
    return Reply(rule.status, private_headers(headers) if route.is_private else headers)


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
