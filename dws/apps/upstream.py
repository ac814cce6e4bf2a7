"""The address of a proxy's upstream. Only the operator sets it: no part of it comes from a request."""

import re
from urllib.parse import urlsplit

from msgspec import Struct

from patterns.address import bracketed


class Upstream(Struct, frozen=True):
    """An HTTP server. `authority` is HOST[:PORT]. With `strip_prefix`, it does not see the app's prefix."""

    scheme: str
    authority: str
    strip_prefix: bool = False

    @property
    def url(self) -> str:
        return f"{self.scheme}://{self.authority}"


def parse_upstream(text: str, strip_prefix: bool = False) -> Upstream:
    """Parse a URL without a path, HOST:PORT, or a port of this host. Raises ValueError."""
    if "@" in text:
        raise ValueError("the upstream's URL must not contain a user or password: `dws status` shows the URL")
    text = re.sub(r"^:?(\d+)$", r"localhost:\1", text.strip())
    invalid = ValueError(f"invalid upstream {text!r}: expected an HTTP(S) URL such as http://127.0.0.1:3000")
    try:
        url = urlsplit(text if "://" in text else f"//{text}")
        host, port = url.hostname or "", url.port
    except ValueError:
        raise invalid from None
    scheme = url.scheme or ("https" if port == 443 else "http")
    if scheme not in ("http", "https") or port == 0 or not re.fullmatch(r"[a-z0-9_.:-]+", host):
        raise invalid
    if not (url.scheme or port):
        raise invalid
    upstream = Upstream(scheme, bracketed(host) + (f":{port}" if port else ""), strip_prefix)
    if url.path not in ("", "/") or url.query or url.fragment:
        raise ValueError(
            f"the upstream {text!r} must not have a path or query: use {upstream.url}. It receives the"
            " visitor's path, or with --strip-prefix only the part after the prefix"
        )
    return upstream
