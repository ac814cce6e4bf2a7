"""Where a site's redirect and rewrite rules lead a request, and how they apply to its apps."""

from typing import NamedTuple

from msgspec.structs import replace

from dws.access.password_settings import setting_for
from dws.access.site_rules import NO_RULES, FolderRules, Redirect, Rewrite, Rules, lenient_path
from dws.protocol.limits import NAME_MAX_BYTES
from dws.protocol.names import folders_above
from dws.protocol.urls import candidates, normalize_path, page_name_error
from dws.tenancy.config import DEFAULTS, ClusterConfig, top_folder
from dws.web.base.content import builtin_pages
from dws.web.base.content.conditional import private_headers
from dws.web.base.content.release_affinity import NEW_VISITOR
from dws.web.base.link import ClusterLink
from dws.web.base.sites.site_view import Found, SiteView
from dws.web.proxy.header_rules import header_rules
from dws.web.server.headers import ANY_ORIGIN, NO_STORE, HttpError
from dws.web.sites.apps.router import AppRouter
from dws.web.sites.apps.routes import AppRoute, proxy_route
from dws.web.sites.static.attribution import domain_site
from dws.web.sites.static.route_builder import RouteBuilder, html_reply, name_of
from dws.web.sites.static.routes import BY_RULE, PageTarget, Reply, Route, RouteKey

Target = Reply | PageTarget | AppRoute


class SiteRules(NamedTuple):
    """The view of the site that a path belongs to, with the site's prefix and rules."""

    view: SiteView
    prefix: str
    rules: Rules


class RuleTargets:
    """Follows rules to pages and apps. Its methods raise DwsError if the cluster cannot answer."""

    def __init__(self, link: ClusterLink, apps: AppRouter, builder: RouteBuilder) -> None:
        self._link = link
        self._apps = apps
        self._builder = builder

    def app_at(self, root: str, host: str, path: str) -> AppRoute | None:
        """Return the route to the app or proxy whose prefix is the longest match for a URL path, or None."""
        app, proxy = self._apps.route(root, path), proxy_route(self._link.watch.config, root, host, path)
        return app if proxy is None or (app and len(app.root) > len(proxy.root)) else proxy

    async def other_method(self, key: RouteKey) -> Route:
        """Return the route of a request that only the target of a rewrite or the root app can accept."""
        name = name_of(key.root + key.path)
        view = self._builder.view(key.visitor, key.root, name)
        route = Route(None, lookups=view.lookups)
        if not key.name_error(name):
            found = await view.locate([name])
            if view.is_replaced:
                view.leave_replaced_releases()
                found = await view.locate([name])
            site = SiteRules(view, view.site, await view.rules(found))
            route.expires_at, route.uses_query = view.expires_at, site.rules.matches_queries
            rule = site.rules.target(key.path, key.query, page_exists=False, origin=key.origin)
            if isinstance(rule, Rewrite) and rule.status == 200:
                if app := self.app_at(key.root, key.host, rule.path):
                    self._builder.require_access(view, route, name, found.auth, key.host)
                    route.target = await self._rewrite_to_app(key, route, site, app, rule)
        if route.target is None and (app := await self.root_app(key, view)):
            site = await self.site_of_app(key, route, app)
            route.target = await self.proxy_target(key, route, site, app) if app.app.may_be_proxy else app
        return route

    async def root_app(self, key: RouteKey, view: SiteView) -> AppRoute | None:
        """Return the route to the app at a site's root, or None.

        An app that has been down for long still counts if the site has no home page of its own.
        """
        if app := self._apps.root_route(key.root, key.path):
            return app
        app, home = self._apps.reserved_root_route(key.root, key.path), name_of(f"{key.root}/")
        return app if app and key.host and home not in (await view.locate([home])).pages else None

    async def site_of_app(self, key: RouteKey, route: Route, app: AppRoute) -> SiteRules:
        """Return the site of an app's path, and add the path's access rules to `route`.

        All releases share the app, so the live rules apply even in a preview.
        """
        name, view, found = await self._require_access(key, route, app)
        site = SiteRules(view, view.site, await view.rules(found))
        if len(prefix := domain_site(name, self._link.watch.config)[:-1]) > len(site.prefix):
            # Otherwise the gateway's own address would bypass the rules of a site that has no releases.
            inner = self._builder.view(NEW_VISITOR, prefix, name)
            inner.lookups = route.lookups
            if (own := await inner.live_rules()) is not NO_RULES:
                site = SiteRules(view, prefix, FolderRules(site.rules, prefix[len(key.root) :], own))
        route.uses_query |= site.rules.matches_queries
        if key.root and app.app.may_be_proxy:
            await self._check_outer_rules(key, route, app)
        return site

    async def _require_access(
        self, key: RouteKey, route: Route, app: AppRoute
    ) -> tuple[str, SiteView, Found]:
        """Add the access rules of an app's path to `route`, and return its page name with its lookup."""
        name = name_of(key.root + app.root + (app.path or "/"))
        # A URL need not be a valid page name, but only the folders with valid names can hold rules.
        located = name if not page_name_error(name) else _valid_page_above(name)
        view = self._builder.view(NEW_VISITOR, key.root, located)
        view.lookups = route.lookups
        found = await view.locate([located])
        self._builder.require_access(view, route, name, found.auth, key.host)
        if spelling := stricter_spelling(self._link.watch.config, key.root + app.root, app.path, name):
            self._builder.require_access(view, route, spelling, {}, key.host)
        return name, view, found

    async def _check_outer_rules(self, key: RouteKey, route: Route, app: AppRoute) -> None:
        """Apply the protection that the sites around a domain's folder give a proxy. Raises HttpError."""
        for folder in folders_above(key.root):
            outer, paths = folder[:-1], [app.path]
            prefix = key.root.removeprefix(outer) + app.root
            # The upstream sees the visitor's path, so `/api/a` here can be the outer site's `/api/a` too.
            if (alias := _path_below(prefix, app.root + app.path)) is not None:
                await self._require_access(key, route, app._replace(path=alias))
                paths.append(alias)
            if outer or not self._is_customers(app):
                view = self._builder.view(NEW_VISITOR, outer, name_of(folder))
                view.lookups = route.lookups
                rules = await view.live_rules()
                route.uses_query |= rules.matches_queries
                for path in paths:
                    if status := rules.closing_status(prefix + path, key.query, prefix, key.host):
                        raise HttpError(status, "this URL is not available")

    def _is_customers(self, app: AppRoute) -> bool:
        """Return True if an app is in a bucket of its own, and so is no part of the site at `/`."""
        folder = top_folder(app.app.prefix)
        return bool(folder) and self._link.watch.config.buckets.get(folder, DEFAULTS).is_managed

    def yields_to_proxy(self, key: RouteKey, rules: Rules, rule: Rewrite) -> bool:
        """Return True if `rule` is a single-page site's catch-all, and the request is for the site's API.

        A proxy at the site's root has no prefix of its own, so only the Accept header tells the two apart.
        """
        app = self._apps.root_route(key.root, key.path) if key.is_api_call else None
        if not (app and app.app.may_be_proxy) or self.app_at(key.root, key.host, rule.path):
            return False
        # A catch-all also leads any other path of the same depth to this page.
        other_path = "/*" * key.path.count("/")
        is_catch_all = rule == rules.target(other_path, key.query, page_exists=False, origin=key.origin)
        return is_catch_all and rule != rules.app_target(key.path, key.query, "", key.origin)

    async def proxy_target(self, key: RouteKey, route: Route, site: SiteRules, app: AppRoute) -> Target:
        """Apply the site's rules to a URL that leads to a proxy."""
        rule = site.rules.app_target(key.path, key.query, app.root, key.origin)
        if rule and (target := await self._instead_of_app(key, route, site, rule)):
            if key.is_read or rule.status != 200 or type(target) is not PageTarget or target.status != 200:
                return target
            # The app at the root gets all requests that a page cannot accept.
            if app.root:
                reason = "a rule of the site rewrites this URL to a file, which can only be read"
                return Reply(405, [("allow", "GET, HEAD"), NO_STORE], reason=reason)
        elif isinstance(rule, Rewrite) and not (app.root or self.app_at(key.root, key.host, rule.path)):
            if target := await self._rewrite_to_app(key, route, site, app._replace(path=rule.path), rule):
                return target
        return app._replace(header_rules=header_rules(site.rules, key.path, app.root, route.is_private))

    async def rewrite(
        self, key: RouteKey, route: Route, site: SiteRules, rule: Rewrite, own_names: list[str]
    ) -> Target | None:
        """Return the page or app that a rewrite leads to, if any. Rewrites are never chained."""
        path = normalize_path(rule.path)
        if app := self.app_at(key.root, key.host, path):
            return await self._rewrite_to_app(key, route, site, app, rule) if rule.status == 200 else None
        found = await site.view.locate(names := candidates(key.root + path))
        if (name := found.first(names)) is None:
            return None
        return await self._builder.page(
            key, site.view, route, site.rules, found, name, rule.status, own_names
        )

    async def _instead_of_app(
        self, key: RouteKey, route: Route, site: SiteRules, rule: Redirect | Rewrite
    ) -> Target | None:
        """Return where a rule for an app's path leads. An error status holds even if its page is missing."""
        if isinstance(rule, Redirect):
            return rule_redirect(route, rule)
        target = await self.rewrite(key, route, site, rule, [])
        if type(target) is PageTarget:
            target.may_redirect = False
            if target.released:
                # The page is from the live release, and must not move the visitor out of another one.
                target.released = replace(target.released, cookies=(), cookie_removals=())
        elif rule.status != 200:
            body = builtin_pages.page("Not available", "<p>This URL is not available.</p>")
            return html_reply(rule.status, body, BY_RULE)
        return target

    async def _rewrite_to_app(
        self, key: RouteKey, route: Route, site: SiteRules, app: AppRoute, rule: Rewrite
    ) -> Target | None:
        """Return the app that a rule of `site` leads to, or None if the app belongs to another site."""
        path = app.root + app.path
        if not app.app.prefix.startswith(f"{site.prefix}/") or (self._is_customers(app) and not site.prefix):
            return None
        live = await self.site_of_app(key, route, app)
        if len(live.prefix) > len(site.prefix):
            return None
        # A rule such as `/v1/* /api/:splat 200` must not open a path that another rule closes.
        closing = live.rules.app_target(path, rule.query or key.query, app.root, key.origin)
        if closing and closing.status != 200:
            return await self._instead_of_app(key, route, live, closing)
        if not self.app_at(key.root, key.host, key.path):
            # The app may also read the requested path as another spelling of a closed one.
            closing = site.rules.app_target(key.path, key.query, "", key.origin)
            if closing and closing.status != 200:
                return await self._instead_of_app(key, route, site, closing)
        headers = header_rules(site.rules, key.path, app.root, route.is_private)
        is_rewritten = path.rstrip("/") != key.path.rstrip("/")
        return app._replace(is_rewritten=is_rewritten, query=rule.query, header_rules=headers)


def stricter_spelling(config: ClusterConfig, prefix: str, path: str, name: str) -> str:
    """Return another spelling of an app's path that has a password of its own, or "" if none has."""
    if not config.passwords:
        return ""
    spelling = prefix + lenient_path(path or "/")
    own_setting, other = setting_for(config, name), setting_for(config, spelling)
    return spelling if other and (own_setting is None or len(other.prefix) > len(own_setting.prefix)) else ""


def _valid_page_above(name: str) -> str:
    """Return the index page of the deepest folder above `name` that can have one."""
    folder = "/"
    for segment in name[:NAME_MAX_BYTES].split("/")[1:-1]:
        if page_name_error(name_of(f"{folder}{segment}/")):
            break
        folder += f"{segment}/"
    return name_of(folder)


def _path_below(prefix: str, path: str) -> str | None:
    """Strip `prefix` from a path, ignoring case and `;parameters`. Return None if it does not match."""
    spellings = (it for it in (path, lenient_path(path)) if f"{it}/".lower().startswith(f"{prefix.lower()}/"))
    return next((it[len(prefix) :] for it in spellings), None)


def rule_redirect(route: Route, rule: Redirect) -> Reply:
    route.uses_query = True
    headers = [("location", rule.location), ANY_ORIGIN, ("cache-control", "no-cache")]
    return Reply(rule.status, private_headers(headers) if route.is_private else headers)
