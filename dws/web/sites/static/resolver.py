"""Resolving a URL by the conventions of static sites: index.html, 404.html, `_redirects` and passwords.

The resolver only finds out what a request would get and which credentials that takes. It never sees the
credentials, so its result holds for every client. The query string has no special meaning to dws.
"""

from functools import partial
from typing import Final

from msgspec.structs import replace

from dws.access.basic_auth import AuthFiles
from dws.access.password_settings import passwords_for, setting_for
from dws.access.site_rules import NO_RULES, Redirect, Rules
from dws.access.visibility import visibility
from dws.client.lookup import LocatedPage
from dws.errors import Unreachable
from dws.protocol.namespace import Kind, kind_of
from dws.protocol.urls import (
    INDEX,
    VERSIONS,
    WHY,
    candidates,
    is_reserved,
    is_rules_file,
    name_error_status,
    names_read_by,
    not_found_pages,
    page_name_error,
    parse_version_path,
    uncompressed,
)
from dws.tenancy.history import folder_of, history_of
from dws.tenancy.preview_hosts import parse_preview_host
from dws.tenancy.records import ROOT
from dws.web.base.content import builtin_pages
from dws.web.base.content.release_affinity import NEW_VISITOR, Visitor
from dws.web.base.link import ClusterLink
from dws.web.base.sites.listing import hide_protected, list_folder, render_listing
from dws.web.base.sites.site_view import Found, SiteView
from dws.web.server.headers import ANY_ORIGIN, NO_STORE, Headers, url_path
from dws.web.sites.apps.router import AppRouter
from dws.web.sites.apps.routes import AppRoute
from dws.web.sites.static.route_builder import RouteBuilder, html_reply, name_of
from dws.web.sites.static.routes import PageTarget, Reply, Route, RouteKey
from dws.web.sites.static.rule_targets import RuleTargets, SiteRules, Target, rule_redirect, stricter_spelling

#: The expiry time of a route that depends on more than its lookups, and so cannot be reused.
_UNCACHEABLE: Final = 0.0
_NO_FILE: Final = "no file matches this URL"
_NOT_DEPLOYED: Final = "no file of the site's release matches this URL"
_RULES_FILE: Final = "a site's _headers, _redirects and netlify.toml files are never served"
_RELEASE_DATA: Final = "the URL leads to the data of a site's releases, which is never served"
_NO_PROXY: Final = "the domain has no folder, and none of its proxies matches this path"
_NO_VERSION: Final = "this version of the file does not exist, or is not public"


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
        self._builder = RouteBuilder(link)
        self._rules = RuleTargets(link, apps, self._builder)
        self.app_at = self._rules.app_at

    async def resolve(self, key: RouteKey, *, ignores_case: bool = True) -> Route:
        """Return the route of a URL that is not below the prefix of an app."""
        if key.path.startswith(VERSIONS) and not key.host:
            return await self._version_url(key.path)
        if not key.is_read:
            return await self._rules.other_method(key)
        name = name_of(key.root + key.path)
        view = self._builder.view(key.visitor, key.root, name)
        route = Route(None, lookups=view.lookups)
        if not (reason := key.name_error(name)):
            route.target = await self._site_url(key, name, view, route, ignores_case)
        elif kind_of(name) not in (Kind.RELEASE, Kind.LOCK):
            if (app := self._apps.root_route(key.root, key.path)) and (key.host or not is_reserved(name)):
                return await self.resolve_proxy(key, app)
            body = builtin_pages.bad_name(reason)
            route.target = html_reply(name_error_status(name), body, f"the page name {reason}")
        elif headers := await view.preview(key.path, key.query):
            route.target, route.uses_query = _switch_release(key.visitor, headers), True
        else:
            render = builtin_pages.not_on_domain if key.host else builtin_pages.not_found
            route.target = html_reply(404, render(key.path), _RELEASE_DATA)
        route.expires_at = min(route.expires_at, view.expires_at)
        return route

    async def resolve_proxy(self, key: RouteKey, app: AppRoute) -> Route:
        """Return the route of a URL below the prefix of a proxy."""
        route = Route(None)
        site = await self._rules.site_of_app(key, route, app)
        # A grant for the URL is enough, because the app has no index page to read.
        route.names = (key.root + key.path,)
        route.target = await self._rules.proxy_target(key, route, site, app)
        return route

    def resolve_without_folder(self, key: RouteKey, app: AppRoute | None) -> Route:
        """Return the route of a URL on a domain that has only proxies. It depends on no page."""
        config, name = self._link.watch.config, key.root + key.path
        target = app or html_reply(404, builtin_pages.not_on_domain(key.path), _NO_PROXY)
        route = Route(target, site=f"{key.root}/")
        if ROOT in config.unconfirmed or (config.withheld and config.withheld_by(name)):
            route.names = (name,)
        if config.passwords:
            names = filter(None, (name, stricter_spelling(config, key.root, key.path, name)))
            route.passwords = [setting for it in names if (setting := setting_for(config, it))]
            route.is_private = bool(route.passwords)
        return route

    def settings_access(self, path: str, host: str) -> Route:
        """Return a route with the access rules that the configuration alone gives a path."""
        route = Route(None)
        self._builder.require_access(self._builder.view(NEW_VISITOR, "", path), route, path, {}, host)
        return route

    async def as_shown(self, name: str, host: str = "") -> tuple[LocatedPage | None, Route]:
        """Return the page that a new visitor gets under a name, if any, and a route with its access rules."""
        view = self._builder.view(NEW_VISITOR, "", name)
        found = await view.locate([name])
        route = Route(None, lookups=view.lookups, expires_at=view.expires_at)
        self._builder.require_access(view, route, name, found.auth, host)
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
        return bool(passwords_for(self._link.watch.config, name, auth))

    async def _site_url(
        self, key: RouteKey, name: str, view: SiteView, route: Route, ignores_case: bool
    ) -> Target:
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
        self._builder.require_access(view, route, first or name, found.auth, key.host)
        if first is None and preview and root and path.startswith(f"{root}/"):
            # Without a domain of its own, a site links to its pages by their full names.
            has_domain = preview.domain is not None and preview.domain.prefix != ROOT
            if not has_domain and await self._exists(view, route, path, key.host):
                return _redirect(key, route, path.removeprefix(root))
        rules = await view.rules(found)
        rule = rules.target(path, key.query, page_exists=first is not None, origin=key.origin)
        route.uses_query |= rules.matches_queries and (first is None or rules.has_forced)
        if isinstance(rule, Redirect):
            return rule_redirect(route, rule)
        if first is None and ignores_case and view.is_deployed and not key.has_root_app:
            if not (rules.has_forced and rules.forced_target(path, key.query, key.origin)):
                if other := await self._in_other_case(key, view, route, names):
                    return other
        if rule is not None and not (first is None and self._rules.yields_to_proxy(key, rules, rule)):
            if target := await self._rules.rewrite(key, route, SiteRules(view, view.site, rules), rule, own):
                return target
        elif first in own:
            return await self._builder.page(key, view, route, rules, found, first, 200, own)
        elif first is not None:
            return _redirect(key, route, f"{path}/")
        if self._apps and (app := await self._rules.root_app(key, view)):
            if not app.app.may_be_proxy:
                return app
            return await self._rules.proxy_target(
                key, route, await self._rules.site_of_app(key, route, app), app
            )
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
            if type(page) is not PageTarget or page.is_substitute or self.app_at(key.root, key.host, path):
                continue
            is_open = all(visibility(config, it, key.host).is_open for it in other.names)
            if is_open and all(it in route.passwords for it in other.passwords):
                if added.startswith("/"):
                    return _redirect(key, route, f"{key.path}/")
                route.is_private |= other.is_private
                return replace(page, rules_path=path, is_private=route.is_private, may_redirect=False)
        return None

    async def _exists(self, view: SiteView, route: Route, path: str, host: str) -> bool:
        """Return True if a full path leads to a page, and add that page's access rules to `route`."""
        names = candidates(path) + ([] if path.endswith("/") else candidates(f"{path}/"))
        found = await view.locate(names)
        self._builder.require_access(view, route, found.first(names) or path, found.auth, host)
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
                    self._builder.require_access(view, route, name, found.auth, key.host)
                    return _redirect(key, route, key.path[:-1])
        reason = _NOT_DEPLOYED if view.is_deployed else _NO_FILE
        if is_rules_file(key.root + key.path):
            reason = _RULES_FILE
        names = not_found_pages(key.root, key.path)
        found = await view.locate(names)
        for name in filter(found.pages.__contains__, names):
            if found.pages[name].holders:
                page = await self._builder.page(key, view, route, rules, found, name, 404, [])
                return replace(page, reason=reason)
            view.expires_at = _UNCACHEABLE
        if key.host:
            return html_reply(404, builtin_pages.not_on_domain(key.path), reason)
        if view.is_deployed:
            return html_reply(404, builtin_pages.not_in_release(key.path), reason)
        if key.path != "/":
            return html_reply(404, builtin_pages.not_found(key.path), reason)
        view.expires_at = _UNCACHEABLE
        if count := (await self._link.lookups.status()).pages:
            return html_reply(404, builtin_pages.no_index(count), reason)
        return html_reply(200, builtin_pages.empty(self._url))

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
        elif seen(name_of(name)).is_open:
            # A policy such as `*.html` opens the missing index page, but not the names in its folder.
            self._builder.require_access(view, route, prefix, auth, key.host)
        config = self._link.watch.config
        hide_protected(folder, name, lambda it: passwords_for(config, it, auth, view.shows_preview(it)))
        if not folder.files and not folder.folders:
            return None
        route.listed = prefix
        if name != prefix:
            return _redirect(key, route, f"{key.path}/")
        return html_reply(200, render_listing(key.path, folder))

    async def _version_url(self, path: str) -> Route:
        """Resolve a /_dws/version/ URL. The version must be current, or have been public at this web server.

        Any other version may have been protected by a password that has been removed since.
        """
        not_found = html_reply(404, builtin_pages.not_found(path), _NO_VERSION)
        wanted = parse_version_path(path)
        # Pages below an app's prefix are never served directly, because the app may store data there.
        if wanted is None or is_rules_file(wanted.name) or self._apps.route("", wanted.name):
            return Route(not_found, names_read_by(path), expires_at=_UNCACHEABLE)
        self._cluster = self._cluster or (await self._link.lookups.status()).cluster.hex()
        name, view = wanted.name, self._builder.view(NEW_VISITOR, "", wanted.name)
        # A bucket with history stores old versions for long, and visitors must not see them.
        keeps_versions = history_of(self._link.watch.config.buckets, folder_of(name)).keeps_versions
        page = None if keeps_versions else self._builder.served_publicly.get((name, wanted.version))
        try:
            found = await view.locate([name])
        except Unreachable:
            if page is None:
                raise
            found, view.expires_at = Found({}, self._link.site_files.last_seen_passwords(name)), _UNCACHEABLE
        route = Route(not_found, (path,), lookups=view.lookups, expires_at=view.expires_at)
        self._builder.require_access(view, route, name, found.auth)
        if page is None or not self._link.bodies.is_held(page):
            page = found.pages.get(name)
        is_wanted = page and (self._cluster, page.version) == (wanted.cluster, wanted.version)
        if page is not None and is_wanted and not view.is_deployed:
            self._builder.remember_if_public(route, page)
            route.target = PageTarget(page, name, NO_RULES, {}, is_private=route.is_private, is_exact=True)
        return route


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
