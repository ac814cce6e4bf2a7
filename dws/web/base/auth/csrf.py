"""Cross-site request forgery (CSRF) checks for writes, based on Origin, Sec-Fetch-Site and Host.

Another site must not be able to use a visitor's browser to write to a cluster that only the visitor can
reach. Browsers report where a request comes from; other clients need no check. A match of Origin and Host is
not enough, because an attacker can point their own domain at this host after their page has loaded (DNS
rebinding). So Host must be an IP address, localhost, or a name configured for this node.

Only its address protects a cluster without keys on loopback, so there `HostGuard` checks reads too.
"""

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import lru_cache
from ipaddress import ip_address
from typing import Final
from urllib.parse import urlsplit

from dws.auth.sending import is_on_this_computer
from dws.protocol.addresses import host_name, origin_of
from dws.protocol.public_names import is_local_name
from dws.sdk.transport.config_watch import ConfigWatch
from dws.web.base.content.reasons import refuse
from dws.web.server.eager import run_eagerly
from dws.web.server.exchange import Exchange
from dws.web.server.headers import TEXT_HEADERS
from dws.web.server.request_fields import KnownFields, host_of, text_of

#: Header values are truncated to this length in error messages.
_VALUE_MAX_CHARS: Final = 100
_CACHED_HOSTS: Final = 256
_HTTP_PORT: Final = 80
#: No web site can have a name below these, because they are not in the public DNS.
_UNDELEGATED: Final = ("internal", "local", "test")


class HostGuard:
    """A guard against DNS rebinding, for all ports of a process. `names` include their subdomains."""

    def __init__(self, watch: ConfigWatch, names: Iterable[str], ports: Iterable[int]) -> None:
        self._watch = watch
        self._suffixes = tuple(f".{host_name(name)}" for name in (*names, *_UNDELEGATED))
        self._has_http_port = _HTTP_PORT in ports
        self._is_own = lru_cache(_CACHED_HOSTS)(self._judge)

    def admits(self, request: Exchange, begin_again: Callable[[Exchange], None]) -> bool:
        """Return True if a request may go on at once. Otherwise it is refused, or begun again later."""
        if self._is_own(request.known.host) or self._watch.config.domain_of(host_of(request.known)):
            return True
        run_eagerly(self._refuse_unless_new_domain(request, begin_again))
        return False

    def _judge(self, header: bytes | None) -> bool:
        host = text_of(header or b"")
        name = host_name(host)
        # A browser names the port to which it connects, so a Host without one came through a reverse proxy.
        if ":" not in host and not self._has_http_port:
            return True
        return "." not in name or f".{name}".endswith(self._suffixes) or is_dns_independent(host)

    async def _refuse_unless_new_domain(self, request: Exchange, begin: Callable[[Exchange], None]) -> None:
        if (await self._watch.recent()).domain_of(host := host_of(request.known)):
            begin(request)
            return
        text = (
            f"the host name {_printable(host)} was refused to prevent DNS rebinding, because this cluster has"
            " no keys. Use localhost or an IP address, or allow the name with `dws domain add`, --public-url,"
            " --s3-hostname or --advertise"
        )
        request.keep_alive = False  # The body is not read.
        refuse(request, 403, TEXT_HEADERS, text)


def own_hosts(
    advertise: str = "", public_urls: Iterable[str] = (), sites: Iterable[str] = ()
) -> frozenset[str]:
    """Return the host names and origins that the CSRF check trusts, given this node's configuration."""
    own = {host_name(name) for name in (advertise, *sites) if name}
    for url in public_urls:
        parts = urlsplit(url.lower())
        own |= {host_name(parts.netloc), origin_of(parts.scheme, parts.netloc)}
    return frozenset(own)


def csrf_error(fields: Mapping[str, str], own_hosts: frozenset[str]) -> str | None:
    """Return an error message if a write with these headers may be cross-site, or None if it is allowed."""
    if "origin" not in fields and "sec-fetch-site" not in fields:
        return None
    host, origin = fields.get("host", "").lower(), fields.get("origin", "").lower()
    if fields.get("sec-fetch-site", "none").lower() not in ("none", "same-origin"):
        return f"cross-site write from {_printable(origin)} to {_printable(host)} is not allowed"
    scheme, _, netloc = origin.partition("://")
    if netloc and origin_of(scheme, netloc) in own_hosts:
        # A configured origin is trusted even if a reverse proxy has rewritten Host.
        return None
    if "origin" in fields and (not netloc or origin_of(scheme, netloc) != origin_of(scheme, host)):
        return (
            f"cross-site write from {_printable(origin)} to {_printable(host)} is not allowed. If both are"
            " the same site, make the reverse proxy forward Host, or start the gateway with --public-url"
        )
    if host_name(host) in own_hosts or is_dns_independent(host):
        return None
    return (
        f"browser write to the unknown host name {_printable(host)} was refused to prevent DNS rebinding."
        " To allow this name, start the gateway with --public-url or the web server with --advertise"
    )


def is_from_local_page(fields: KnownFields) -> bool:
    """Return True if a request comes from the script of a page that this computer serves."""
    # After a redirect between two origins, only Referer still names the page.
    source = fields.referer if fields.origin == b"null" else fields.origin
    if source is None:
        return False
    try:
        return is_on_this_computer(text_of(source))
    except ValueError:
        return False


def is_dns_independent(host: str) -> bool:
    """Return True if a Host header is an IP address or localhost, which no DNS server can redirect."""
    name = host_name(host)
    with suppress(ValueError):
        return bool(ip_address(name))
    return is_local_name(name)


def _printable(field: str) -> str:
    return ascii(field[:_VALUE_MAX_CHARS])[1:-1] or "an unknown origin"
