"""Selecting the representation of a page for a client, and building its response headers (RFC 9110).

A 304 needs neither the page's body nor its compressed size. A precompressed file is read once, because its
name and its age do not prove that it has the page's content.
"""

from time import time
from typing import Final

from msgspec.structs import replace

from dws.access.basic_auth import names_above
from dws.access.password_settings import passwords_for
from dws.access.site_rules import NO_RULES
from dws.access.visibility import visibility
from dws.client.download import replaced
from dws.client.lookup import LocatedPage
from dws.deploy.hashed_assets import is_hashed_asset, overrides_lifetime
from dws.protocol.messages import Record
from dws.protocol.urls import SUFFIXES, page_name_error, uncompressed
from dws.sdk.inputs.content_types import bare_type, content_type
from dws.sdk.inputs.guessed_types import is_scriptable_guess, page_type
from dws.tenancy.config import DEFAULTS, is_in_site, top_folder
from dws.web.base.content.bodies import PAGE_MAX, TEXT_MAX
from dws.web.base.content.conditional import (
    SANDBOX,
    ConditionResult,
    add_vary,
    as_precompressed,
    as_released,
    as_restored,
    fallback_headers,
    page_headers,
    private_headers,
    representation_of,
    stored_headers,
)
from dws.web.base.content.encodings import cheapest_of, is_compressible
from dws.web.base.link import ClusterLink
from dws.web.base.sites.site_view import Pages, ReleasedFile
from dws.web.server.headers import Headers
from dws.web.sites.static.routes import PageTarget, Route, RouteKey, Variant

#: Headers that describe the requested page, and are therefore omitted from error pages such as 404.html.
_VALIDATORS: Final = frozenset({"etag", "last-modified", "accept-ranges"})


class VariantSelector:
    """A selector of the variant in which a page is sent. Its methods raise DwsError."""

    def __init__(self, link: ClusterLink) -> None:
        self._link = link

    async def select(
        self, key: RouteKey, route: Route, target: PageTarget, encodings: tuple[str, ...]
    ) -> Variant:
        """Return the best variant for a client that accepts `encodings`. It may add a lookup to `route`.

        A precompressed file comes first, then compression by dws, then the page as it is stored.
        """
        source, record = target.page, target.page.record
        if target.name != record.name:
            # One blob of a release may be files of several types.
            record = replace(record, content_type=content_type(target.name))
        kind = page_type(record)
        own, removed = _site_headers(key, target, kind)
        if "content-encoding" in own and await self._link.bodies.is_utf8(source, kind):
            # UTF-8 text is not compressed data, even if a rule sets Content-Encoding for its whole folder.
            del own["content-encoding"]
        if "content-encoding" in own and kind == content_type(target.name):
            own.setdefault("content-type", content_type(uncompressed(target.name)))
        own = _stored_headers(target, record, removed) | own
        if target.name == record.name and not self._is_site(key, target.name) and is_scriptable_guess(record):
            own = _sandboxed(own, kind)
        representation, compression = representation_of(record), ""
        may_compress = representation.varies and record.size <= TEXT_MAX
        if encodings and "content-encoding" not in own and is_compressible(kind):
            files = await self._precompressed(key, route, target, record, may_compress)
            for encoding in filter(files.__contains__, encodings):
                if await self._link.bodies.decodes_to(files[encoding], encoding, target.page):
                    source, encoded = files[encoding], representation_of(record, encoding)
                    representation = as_precompressed(encoded, source.record)
                    break
            if may_compress and source is target.page:
                compression = cheapest_of(encodings)
                representation = representation_of(record, compression)
        representation = as_restored(representation, max(target.page.restored_at, source.restored_at))
        if target.released is not None:
            representation = as_released(representation, own, removed)
        fits_in_memory = source.size <= PAGE_MAX or may_compress
        return Variant(source, compression, representation, list(own.items()), removed, fits_in_memory)

    def _is_site(self, key: RouteKey, name: str) -> bool:
        """Return True if a stored page is in a site. A gateway's `--site` mapping counts like a domain."""
        is_site = self._link.watch.config.buckets.get(top_folder(name), DEFAULTS).is_site
        return bool(key.root) if is_site is None else is_site

    async def _precompressed(
        self, key: RouteKey, route: Route, target: PageTarget, record: Record, may_compress: bool
    ) -> dict[str, LocatedPage]:
        """Return a page's precompressed files, such as `app.js.br`, by encoding.

        Files with different access rules are ignored, and so are the stored files of a bucket that is not a
        site. The caller must verify their content.
        """
        choice, site_files = target.released.choice if target.released else None, self._link.site_files
        own = target.name
        names = {encoding: own + end for encoding, end in SUFFIXES.items() if not page_name_error(own + end)}
        # A 404 page is not worth another lookup for each missing URL.
        config, is_wanted = self._link.watch.config, names and not (target.is_exact or route.is_missing)
        if not is_wanted or (choice is None and not is_in_site(config.buckets, own)):
            return {}
        if choice is not None:
            found = {it: await site_files.blob_of(choice.site, choice.release, it) for it in names.values()}
            blobs = {name: blob for name, blob in found.items() if blob}
            located = await site_files.locate_blobs(list(blobs.values()))
            pages: Pages = {name: located[blob] for name, blob in blobs.items()}
        else:
            pages = await self._locate_beside(route, target, list(names.values()))
        files = {}
        for encoding, name in names.items():
            page = pages.get(name)
            if page is None or not page.holders or (may_compress and page.size > max(record.size, PAGE_MAX)):
                continue
            readers = {
                (visibility(config, it, key.host).is_open, passwords_for(config, it, target.auth))
                for it in (own, name)
            }
            if len(readers) == 1:
                files[encoding] = page
        return files

    async def _locate_beside(self, route: Route, target: PageTarget, names: list[str]) -> Pages:
        """Look up more pages of a target's folder. Raises Unavailable if its passwords have changed since."""
        site_files = names_above(target.name)
        wanted = (*names, *site_files)
        lookup = next((it for it in route.lookups if set(it.names).issuperset(wanted)), None)
        if lookup is None:
            route.lookups.append(lookup := await self._link.lookups.locate(wanted[0], wanted[1:]))
        for earlier in route.lookups:
            if any(lookup.version(it) != earlier.version(it) for it in site_files if it in earlier.names):
                raise replaced(target.name)
        return lookup.pages


def _sandboxed(own: dict[str, str], kind: str) -> dict[str, str]:
    """Return a page's own headers, with those that keep its scripts from running."""
    # A 304 cannot remove a header, so a cached page would stay without scripts once its bucket is a site.
    is_page = kind == "text/html" and not own.get("content-disposition", "").startswith("attachment")
    return ({"cache-control": "no-store"} if is_page else {}) | own | SANDBOX


def _site_headers(key: RouteKey, target: PageTarget, kind: str) -> tuple[dict[str, str], frozenset[str]]:
    """Return the headers that the site's `_headers` file sets and removes for a page of type `kind`."""
    if target.rules is NO_RULES:
        return {}, frozenset()
    path = target.rules_path or key.path
    own, removed = target.rules.headers(path), target.rules.removed(path)
    if target.is_substitute:
        of_page = target.rules.headers(target.name.removeprefix(key.root))
        own = fallback_headers(own, of_page, bare_type(kind) == "text/html")
        removed -= {"cache-control"}
    return dict(own), removed


def _stored_headers(target: PageTarget, record: Record, removed: frozenset[str]) -> dict[str, str]:
    """Return the headers that were stored with a page, except those that a `_headers` file removes."""
    # A page such as 404.html must not be cached under the URL for which it stands in.
    omitted = removed | {"cache-control", "expires"} if target.is_substitute else removed
    return {name: value for name, value in stored_headers(record).items() if name not in omitted}


def response_headers(
    target: PageTarget, variant: Variant, result: ConditionResult, served_type: str = ""
) -> Headers:
    """Return all headers of the response with a page, given the outcome of the request's conditions.

    `served_type` is the content type according to the page's first bytes, if the response has a type.
    """
    representation = variant.representation
    if served_type:
        representation = replace(representation, content_type=served_type)
    if is_in_future(variant):
        # Last-Modified must not be later than Date (RFC 9110, 8.8.2.1).
        representation = replace(representation, modified=time())
    own, removed = variant.site_headers, variant.removed_headers
    headers = page_headers(representation, result, own, removed, immutable=_is_immutable(target, variant))
    if target.released is not None:
        is_html = bare_type(representation.content_type) == "text/html"
        headers = _with_cookies(headers, target.released, is_html, "set-cookie" not in removed)
    if target.is_private:
        headers = private_headers(headers)
    if target.status != 200:
        headers = [each for each in headers if each[0] not in _VALIDATORS]
    return headers


def _is_immutable(target: PageTarget, variant: Variant) -> bool:
    """Return True if caches may keep a response for good, provided that the page is public."""
    released, removed = target.released, variant.removed_headers
    if released is None or released.choice is None or target.is_substitute:
        return target.is_exact
    if not is_hashed_asset(target.name.removeprefix(released.choice.site)):
        return False
    # A shared cache could hand the cookie of this release to visitors long after the next deploy.
    cookies = released.cookie_removals if "set-cookie" in removed else released.cookies
    return not cookies and not overrides_lifetime(dict(variant.site_headers), removed)


def _with_cookies(headers: Headers, released: ReleasedFile, is_html: bool, may_pin: bool) -> Headers:
    """Add the release cookies to a response. `may_pin` is False if the site has turned them off."""
    cookies = released.cookies if may_pin else released.cookie_removals
    if is_html and (cookies or released.has_previews or (may_pin and released.pins_visitors)):
        # Otherwise a cache could serve new HTML without Set-Cookie to a browser whose cookie still selects
        # the old release's assets, or the active release to a browser that is in a preview.
        headers = add_vary("cookie", headers)
    return headers + [("set-cookie", each) for each in cookies]


def is_in_future(variant: Variant) -> bool:
    """Return True if the page's modification time has not come yet, so that its headers still change."""
    return (variant.representation.modified or 0.0) > time()
