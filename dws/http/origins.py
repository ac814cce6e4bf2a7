"""Whether a write may come from the page, in a visitor's browser, that sends it.

What lives here: the judgement on a request's Origin, Sec-Fetch-Site and Host. What
must not: sockets, and which requests write.

A site somewhere must not, by a visitor's browser, write to a cluster that only the
visitor can reach. Browsers say where a request comes from; other clients have no page
that could be foreign. That the origin is the same as Host is not enough: a foreign site
can let its own name lead to this machine once its page is loaded (DNS rebinding), and
browsers take both for one. So Host must be what nobody else can let lead here: an
address, localhost, or a name that this node was given.
"""

from collections.abc import Iterable
from contextlib import suppress
from ipaddress import ip_address
from typing import Final, Protocol
from urllib.parse import urlsplit

from dws.addresses import host_name, origin_of

#: As much of a header field as is told in a text.
_TOLD_MAX: Final = 100


class Fields(Protocol):
    """A request's header fields, by names in lower case."""

    def __contains__(self, name: str, /) -> bool: ...

    def get(self, name: str, default: str, /) -> str: ...


def own_hosts(
    advertise: str = "", public_urls: Iterable[str] = (), sites: Iterable[str] = ()
) -> frozenset[str]:
    """What `refusal` takes for our own: names of hosts, and whole origins.

    advertise: the host that others are told. sites: the hosts that have a site of their own.
    """
    own = {host_name(name) for name in (advertise, *sites) if name}
    for url in public_urls:
        parts = urlsplit(url.lower())
        own |= {host_name(parts.netloc), origin_of(parts.scheme, parts.netloc)}
    return frozenset(own)


def refusal(fields: Fields, own_hosts: frozenset[str]) -> str | None:
    """Why a write with these header fields is refused, for people; None if it may be done."""
    if "origin" not in fields and "sec-fetch-site" not in fields:
        return None
    host, origin = fields.get("host", "").lower(), fields.get("origin", "").lower()
    if fields.get("sec-fetch-site", "none").lower() not in ("none", "same-origin"):
        return f"a page of {_told(origin)} must not write to {_told(host)}"
    scheme, _, netloc = origin.partition("://")
    if netloc and origin_of(scheme, netloc) in own_hosts:
        # Whatever a proxy in front makes of Host.
        return None
    if "origin" in fields and (not netloc or origin_of(scheme, netloc) != origin_of(scheme, host)):
        return (
            f"a page of {_told(origin)} must not write to {_told(host)}. If both are the same site, let the"
            f" proxy in front of the gateway pass Host on, or start the gateway with --public-url"
        )
    name = host_name(host)
    if name in own_hosts or _leads_here(name):
        return None
    return (
        f"a browser wrote to {_told(host)}, which is no name that this server was given, and any site can"
        " let a name lead here. If it is right, say so: to a gateway by --public-url, to a web server by"
        " --advertise"
    )


def _leads_here(name: str) -> bool:
    """Whether nobody's name service has a say in where this leads."""
    with suppress(ValueError):
        return bool(ip_address(name))
    return name == "localhost" or name.endswith(".localhost")


def _told(field: str) -> str:
    return ascii(field[:_TOLD_MAX])[1:-1] or "an unknown origin"
