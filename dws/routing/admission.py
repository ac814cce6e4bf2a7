"""The guards of a domain's rules that decide who is admitted: address lists, rate limits and logins."""

import re
from functools import lru_cache
from typing import Final
from urllib.parse import urlsplit

from msgspec import Struct

from dws.access.visitors import UNKNOWN_ADDRESS, Address, Networks, Rate
from dws.tenancy.upstreams import Upstream, parse_upstream

_URL: Final = re.compile(r"[!-~]+")


class AddressList(Struct, frozen=True, gc=False, eq=False):
    """Admit only the addresses that are `allowed`, if there is such a list, and are not `denied`."""

    allowed: Networks | None
    denied: Networks | None
    source: str


@lru_cache(1_024)
def admits(guard: AddressList, address: Address) -> bool:
    if address is UNKNOWN_ADDRESS or (guard.denied is not None and address in guard.denied):
        return False
    return guard.allowed is None or address in guard.allowed


class RateLimit(Struct, frozen=True, gc=False):
    """Limit each address's requests. `text` is the rate as written, and `name` identifies the counts."""

    rate: Rate
    text: str
    name: str
    source: str


class Login(Struct, frozen=True, gc=False):
    """Ask a login service whether to admit the request.

    Attributes:
        proxy: The name of the proxy that reaches the service at `url`. `target` is the path and query.
        copied: The lower-case names of the service's response headers that a backend gets.
        sign_in: Where a browser goes if the service answers 401, or "".
    """

    url: str
    proxy: str
    target: str
    copied: tuple[str, ...]
    sign_in: str
    source: str


def parse_login(text: str) -> tuple[Upstream, str]:
    """Return the server of a `forward_auth` URL, and the path and query. Raises ValueError."""
    url = urlsplit(text if "://" in text else f"//{text}")
    if not (_URL.fullmatch(text) and url.netloc and url.path) or url.fragment or url.scheme == "unix":
        example = "http://localhost:4180/oauth2/auth"
        raise ValueError(f"expected the full URL of the service's check, with its path, such as {example}")
    server = parse_upstream(f"{url.scheme}://{url.netloc}" if url.scheme else url.netloc)
    return server, url.path + (f"?{url.query}" if url.query else "")
