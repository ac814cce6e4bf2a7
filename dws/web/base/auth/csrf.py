"""Cross-site request forgery (CSRF) checks for writes, based on Origin, Sec-Fetch-Site and Host.

Another site must not be able to use a visitor's browser to write to a cluster that only the visitor can
reach. Browsers report where a request comes from; other clients need no check. A match of Origin and Host is
not enough, because an attacker can point their own domain at this host after their page has loaded (DNS
rebinding). So Host must be an IP address, localhost, or a name configured for this node.
"""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from ipaddress import ip_address
from typing import Final
from urllib.parse import urlsplit

from dws.auth.sending import is_on_this_computer
from dws.protocol.addresses import host_name, origin_of
from dws.protocol.public_names import is_local_name
from dws.web.server.request_fields import KnownFields, text_of

#: Header values are truncated to this length in error messages.
_VALUE_MAX_CHARS: Final = 100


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
