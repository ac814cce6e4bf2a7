"""Choosing which release (deployed version) of a site serves a request, as pure functions.

A browser that opens an HTML page gets the active release and a cookie that identifies it. For a grace period
after the next deploy, that cookie selects the same release for the page's scripts and images. Previewing an
inactive release requires its secret, and no release's cookie can be guessed.

The cookie is the only proof that a browser has had a release, because other headers can be forged. Without
it, a replaced release supplies only scripts, styles and fonts, and one that was rolled back supplies nothing.
"""

import re
from functools import lru_cache
from math import inf
from typing import Final

from blake3 import blake3
from msgspec import Struct

from dws.access.hidden_files import is_hidden
from dws.deploy.hashed_assets import is_hashed_asset
from dws.primitives.stored_times import credible
from dws.protocol.releases import Release, SiteState
from dws.protocol.urls import uncompressed
from dws.web.server.request_fields import KnownFields

_COOKIE: Final = "dws-release-"
#: The pattern starts with the literal prefix, which is several times faster to search for than a separator.
_COOKIES: Final = re.compile(rf"{_COOKIE}(?<![^;\s]{_COOKIE})\w{{8}}=[\w-]{{1,64}}".encode())
_COOKIES_MAX: Final = 16
#: A browser keeps the cookies of up to this many replaced releases of a site, for its other tabs.
_EARLIER_COOKIES: Final = 3
_HASH_BYTES: Final = 8
#: Browsers encode other characters differently, and match a cookie's path against their own encoding.
_COOKIE_PATH: Final = re.compile(r"[\w/.~-]+", re.ASCII)
_FRAMES: Final = (b"iframe", b"frame", b"embed", b"object")
_HTML: Final = (".html", ".htm")
_CODE: Final = (".js", ".mjs", ".css", ".wasm", ".woff", ".woff2", ".ttf", ".otf", ".eot")
_IMAGES: Final = (".png", ".jpg", ".jpeg", ".gif", ".svg", ".webp", ".avif", ".ico")
#: A page served just before a site's first deploy set no cookie. It may keep loading assets for this long.
_LOADING_S: Final = 5.0


class Visitor(Struct, frozen=True, gc=False):
    """The parts of a request that decide which release (deployed version) of a site it is served from.

    `navigates` is True for opening a document, False for loading an asset, and None if that is unknown.
    `cookies` are the request's release cookies, each as `name=value`. `is_https` is True if the client
    used HTTPS, to this process or to a trusted proxy.
    """

    navigates: bool | None
    cookies: tuple[bytes, ...]
    is_https: bool = False


#: A browser that opens a page of a site for the first time.
NEW_VISITOR: Final = Visitor(True, ())


def visitor_of(fields: KnownFields, is_https: bool = False) -> Visitor:
    # Browsers send Sec-Fetch-Dest only over HTTPS and to localhost.
    destination = fields.sec_fetch_dest and fields.sec_fetch_dest.rstrip()
    navigates: bool | None
    # A service worker may handle all navigations itself, so it discovers a new release through its script.
    if destination in (b"document", b"serviceworker"):
        navigates = True
    elif fields.accept and fields.accept.startswith(b"text/html"):
        # Chromium sends this Accept header for every <link rel=prefetch>, even for a script.
        is_prefetch = any(
            each and each.rstrip() == b"prefetch" for each in (fields.sec_purpose, fields.purpose)
        )
        navigates = destination not in _FRAMES and not is_prefetch
    else:
        navigates = False if destination or fields.referer is not None else None
    if fields.cookie and (cookies := _COOKIES.findall(fields.cookie)):
        return _visitor(navigates, is_https, *cookies[:_COOKIES_MAX])
    return _visitor(navigates, is_https)


# All visitors of a release share one object, so that the route cache can compare them by identity.
@lru_cache(1_024)
def _visitor(navigates: bool | None, is_https: bool, *cookies: bytes) -> Visitor:
    return Visitor(navigates, cookies, is_https)


def in_preview(visitor: Visitor, site: str, release: Release) -> Visitor:
    """Return the visitor as if the browser had only the cookie that selects this preview."""
    cookie = f"{_cookie_name(site)}={release.link_secret}"
    return _visitor(visitor.navigates, visitor.is_https, cookie.encode())


def has_preview_cookie(visitor: Visitor, site: str) -> bool:
    """Return True if the browser has entered a preview of a site, even one that was removed since."""
    return _is_secret(_cookie_of(visitor, site))


def is_previewing(visitor: Visitor) -> bool:
    """Return True if the browser has entered a preview of any site."""
    return any(_is_secret(cookie.decode().partition("=")[2]) for cookie in visitor.cookies)


def _is_secret(cookie_value: str) -> bool:
    # The cookie of an ordinary visitor has a hash, which is shorter than a secret.
    return len(cookie_value) > 2 * _HASH_BYTES


def is_navigation(visitor: Visitor, path: str) -> bool:
    if visitor.navigates is not None:
        return visitor.navigates
    return path.endswith(_HTML) or "." not in path.rpartition("/")[2]


def gets_active_release(visitor: Visitor, path: str) -> bool:
    """Return True if `releases_for` offers no other release for a request, whatever the site's state."""
    return not visitor.cookies and (visitor.navigates is True or not _is_asset(path))


def releases_for(visitor: Visitor, path: str, site: str, state: SiteState, now: float) -> list[Release]:
    """Return the deployed versions of a site in which to look for `path`, in order; [] if none is active."""
    cookie = _cookie_of(visitor, site)
    opened = state.with_secret(cookie) if cookie else None
    if opened is not None and not opened.shown_at:
        return [opened]
    active, earlier = state.current, state.in_grace(now)
    if active is None or not (active.manifest or earlier):
        return []
    # A hidden file that a deploy has left out is more likely a secret than an asset.
    if is_navigation(visitor, path) or is_hidden(path.removeprefix(site)):
        return [active]
    if cookie:
        own = [each for each in earlier if each is opened or _short_hash(each.secret) == cookie]
    elif visitor.navigates is False and now < credible(active.shown_at, now) + _LOADING_S and _is_asset(path):
        own = [each for each in earlier[:1] if not each.manifest and each.number == active.previous]
    else:
        own = []
    if path.endswith(_HTML) or not earlier:
        return [*own, active]
    # Another tab may have updated the cookie, and a page from another origin has none.
    visited = {each.decode().partition("=")[2] for each in visitor.cookies}
    others = [it for it in earlier if _short_hash(it.secret) in visited and not is_undone(it, path, state)]
    name = uncompressed(path)
    if name.lower().endswith(_CODE) and (visitor.navigates is False or is_hashed_asset(name)):
        lineage = _lineage(state)
        others = [it for it in earlier if it.number in lineage or it in others]
    return [*own, active, *others]


def is_undone(release: Release, path: str, state: SiteState) -> bool:
    """Return True if a rollback bars a replaced release from serving a file that the active one lacks."""
    return not _is_asset(path) and release.number not in _lineage(state)


def _is_asset(path: str) -> bool:
    return uncompressed(path).lower().endswith(_CODE + _IMAGES)


def _lineage(state: SiteState) -> set[int]:
    """Return the numbers of the active release and its predecessors. A rollback has undone the others."""
    previous, number = {each.number: each.previous for each in state.releases}, state.shown
    lineage = set()
    while number in previous:
        lineage.add(number)
        number = previous.pop(number)
    return lineage


def choice_expiry(state: SiteState, now: float) -> float:
    """Return the next Unix time at which `releases_for` may choose differently for the same `state`."""
    ends = [each.grace_until for each in state.releases]
    if state.current is not None:
        ends.append(state.current.shown_at + _LOADING_S)
    return min((end for end in ends if end > now), default=inf)


def cookie_for(visitor: Visitor, path: str, site: str, root: str, release: Release) -> str:
    """Return the Set-Cookie value that pins a browser to this release of a site, or "" if none is needed."""
    cookie_value = _short_hash(release.secret)
    is_needed = (
        release.shown_at and is_navigation(visitor, path) and _cookie_of(visitor, site) != cookie_value
    )
    return set_cookie(site, root, cookie_value, visitor.is_https) if is_needed else ""


def earlier_cookie(visitor: Visitor, path: str, site: str, root: str, state: SiteState) -> str:
    """Return a Set-Cookie value that records the browser's previous release, or "" if none is needed.

    Opening a page moves the browser to the active release, but its other tabs still need the old files.
    """
    value = _cookie_of(visitor, site)
    for release in state.releases if value and is_navigation(visitor, path) else ():
        if release.grace_until and _short_hash(release.secret) == value:
            cookie = set_cookie(site, root, value, visitor.is_https, f"#{release.number % _EARLIER_COOKIES}")
            return f"{cookie}; Max-Age={state.grace_s:.0f}"
    return ""


def cookie_removal(visitor: Visitor, path: str, site: str, root: str, release: Release) -> str:
    """Return the Set-Cookie value that unpins a browser from another release, or "" if it is not pinned."""
    is_outdated = _cookie_of(visitor, site) and cookie_for(visitor, path, site, root, release)
    return set_cookie(site, root, "", visitor.is_https) if is_outdated else ""


def pins_visitors(state: SiteState, now: float) -> bool:
    """Return True if a cookie can select a replaced release of the site, now or after its next deploy."""
    return bool(state.grace_s or state.in_grace(now))


def set_cookie(site: str, root: str, value: str, is_https: bool = False, slot: str = "") -> str:
    """Return a Set-Cookie value that pins a browser to a release of `site` (empty `value`: unpin)."""
    # `root` is the page name prefix that the requested host maps to, so URLs do not contain it.
    folder = site[len(root) :]
    path = folder if _COOKIE_PATH.fullmatch(folder) else "/"
    attributes = ("; Secure" if is_https else "") + ("" if value else "; Max-Age=0")
    return f"{_cookie_name(site + slot)}={value}; Path={path}; HttpOnly; SameSite=Lax{attributes}"


def _cookie_of(visitor: Visitor, site: str) -> str:
    return dict(each.decode().split("=") for each in visitor.cookies).get(_cookie_name(site), "")


def _cookie_name(site: str) -> str:
    return _COOKIE + _short_hash(site)[:8]


@lru_cache(2_048)
def _short_hash(text: str) -> str:
    return blake3(text.encode()).hexdigest(_HASH_BYTES)
