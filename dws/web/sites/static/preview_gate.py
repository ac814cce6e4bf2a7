"""The check of every request to a preview's host name, whether it is for a page or for an app."""

import re
from typing import Final

from dws.protocol.releases import Release, state_name
from dws.tenancy.preview_hosts import SECRET_FIELD, PreviewHost, parse_preview_host
from dws.web.base.content.release_affinity import Visitor, in_preview
from dws.web.base.link import ClusterLink
from dws.web.server.exchange import Exchange
from dws.web.server.headers import HttpError

#: A site's `_headers` file cannot remove this header.
_NOINDEX: Final = b"x-robots-tag: noindex\r\n"
_COOKIES: Final = re.compile(rf"(?:^|[;\s]){SECRET_FIELD}=(\w+)".encode())
#: The longest lifetime that browsers allow. An expired cookie might never be renewed, because a service
#: worker can answer the preview's link from its cache.
_COOKIE_S: Final = 400 * 86_400
_MISSING: Final = "this preview does not exist"


async def admit_to_preview(link: ClusterLink, request: Exchange, host: str, visitor: Visitor) -> Visitor:
    """Return a visitor who sees the host's preview. Raise HttpError unless the request has its secret.

    The secret moves from the query to a cookie, so that no redirect rule passes it on to another site.
    """
    request.extra_lines += _NOINDEX
    in_query = _take_secrets(request)
    if (preview := parse_preview_host(link.watch.config, host)) is None:
        raise HttpError(404, _MISSING)
    if (release := await _release_at(link, preview)) is None:
        # Otherwise a service worker would keep showing the preview. No site has data in this origin.
        raise HttpError(404, _MISSING, (("clear-site-data", '"storage"'),))
    request.site = f"{preview.root}/"
    if any(map(release.has_secret, in_query)):
        cookie = f"{SECRET_FIELD}={release.link_secret}; Path=/; Max-Age={_COOKIE_S}; HttpOnly; SameSite=Lax"
        request.extra_lines += f"set-cookie: {cookie}{'; Secure' if visitor.is_https else ''}\r\n".encode()
    elif not any(map(release.has_secret, _COOKIES.findall(request.known.cookie or b""))):
        text = f"to see this preview, open its complete link, which has ?{SECRET_FIELD}=SECRET"
        raise HttpError(403, text, reason="the secret of the preview's link is missing or wrong")
    # After a preview is activated, its host shows the live site.
    return visitor if release.shown_at else in_preview(visitor, preview.site, release)


def _take_secrets(request: Exchange) -> list[bytes]:
    """Remove the preview's parameter from a request's query, and return its values."""
    start, fields = f"{SECRET_FIELD}=", request.query_string.split("&")
    request.query_string = "&".join(it for it in fields if not it.startswith(start))
    return [it.removeprefix(start).encode(errors="replace") for it in fields if it.startswith(start)]


async def _release_at(link: ClusterLink, preview: PreviewHost) -> Release | None:
    name = state_name(preview.site)
    page = (await link.lookups.locate(name)).pages.get(name)
    return preview.release_in(await link.site_files.state(page)) if page else None
