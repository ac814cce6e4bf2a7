"""The steps of resolving a URL that pages, rules and apps share: access rules, and a page as a target."""

from typing import Final

from dws.access.basic_auth import AuthFiles
from dws.access.password_settings import passwords_for
from dws.access.site_rules import Rules
from dws.access.visibility import visibility
from dws.client.lookup import LocatedPage
from dws.primitives.cache import Section
from dws.protocol.urls import (
    INDEX,
)
from dws.web.base.content.builtin_pages import PAGE_HEADERS
from dws.web.base.content.release_affinity import Visitor
from dws.web.base.link import ClusterLink
from dws.web.base.sites.site_view import Found, SiteView
from dws.web.sites.static.routes import PageTarget, Reply, Route, RouteKey

_PAGE_BYTES: Final = 600
#: The share of the cache that remembers served versions. They are rarely read, so any scan would evict them.
_SERVED_SHARE: Final = 1 / 16


class RouteBuilder:
    """Adds pages and their access rules to the routes of one process."""

    def __init__(self, link: ClusterLink) -> None:
        self._link = link
        own_cache = link.cache.split_off(_SERVED_SHARE if link.bodies.local is not None else 0.0)
        self.served_publicly: Section[tuple[str, int], LocatedPage] = Section(own_cache)
        """The page versions that this web server has served without a password or token."""

    def view(self, visitor: Visitor, root: str, name: str) -> SiteView:
        link = self._link
        return SiteView(link.lookups, link.site_files, link.watch.config, visitor, root, name)

    def require_access(
        self, view: SiteView, route: Route, name: str, auth: AuthFiles, host: str = ""
    ) -> None:
        """Add the token or password that a page requires to a route. `host` is the request's domain."""
        if name not in route.names:
            route.names = (*route.names, name)
        # A request has only one Authorization header, so the operator's token overrides the site's password.
        if not visibility(self._link.watch.config, name, host).is_open:
            route.is_private = True
        elif found := passwords_for(self._link.watch.config, name, auth, view.shows_preview(name)):
            route.is_private = True
            route.passwords = [*route.passwords, *(it.protection for it in found)]

    async def page(
        self, key: RouteKey, view: SiteView, route: Route, rules: Rules, found: Found, name: str, status: int,
        own_names: list[str],
    ) -> PageTarget:  # fmt: skip
        """Return the page `name` as a target. `own_names` are the names that the URL itself can mean."""
        is_substitute = status != 200 or name not in own_names
        # A rewrite may lead from a public path to a protected page. It also takes a second lookup, which may
        # find a newer page with a newer password.
        route.is_private |= view.is_private
        self.require_access(view, route, name, found.auth, key.host)
        if route.is_private and name not in route.names[1:]:
            # The right to look up the URL /a, which a grant for /a/ gives, does not cover a page named /a.
            route.names = (*route.names, name)
        page, released = found.pages[name], await view.released_file(name)
        if page.name == name and not key.host:
            self.remember_if_public(route, page)
        # Clients do not send a token, password or cookie to another host. A browser may also have another
        # release cookie there, and Chromium discards a script cached from here if a redirect leads to a 304.
        is_pinned = released is not None and key.visitor.navigates is False and bool(key.visitor.cookies)
        may_redirect = status == 200 and not (route.is_private or is_pinned or key.host)
        return PageTarget(
            page, name, rules, found.auth, released, status, is_substitute, route.is_private, may_redirect
        )

    def remember_if_public(self, route: Route, page: LocatedPage) -> None:
        if self._link.bodies.local is not None and page.holders and not route.is_private:
            self.served_publicly.put((page.name, page.version), page, _PAGE_BYTES + 2 * len(page.name))


def name_of(path: str) -> str:
    return path + INDEX if path.endswith("/") else path


def html_reply(status: int, text: str, reason: str = "") -> Reply:
    return Reply(status, PAGE_HEADERS, text.encode(), reason)
