"""The address of a proxy's upstream. Only the operator sets it: no part of it comes from a request."""

import re
from collections.abc import Callable, Collection
from functools import lru_cache
from ipaddress import ip_address
from posixpath import normpath
from typing import Final
from urllib.parse import urlsplit

from msgspec import Struct
from msgspec.structs import replace

from dws.protocol.addresses import is_loopback, is_wildcard
from dws.tenancy.app_groups import checked_group
from patterns.address import bracketed

UNIX: Final = "unix"
#: The size of `sun_path`, without its terminator.
_SOCKET_PATH_MAX_BYTES: Final = 107
_HOST_MAX_CHARS: Final = 253
#: The metadata services of AWS over IPv6 and of Alibaba Cloud. Those of other clouds are link-local.
_METADATA: Final = frozenset(map(ip_address, ("fd00:ec2::254", "100.100.100.200")))
#: Docker and Podman resolve these names to the machine that runs the container.
_LOCAL_SUFFIXES: Final = (".localhost", ".docker.internal", ".containers.internal")
_BASE_PATH: Final = re.compile(r"(/[\w.~%!$&'()+,;=@-][\w.~%!$&'()+,;=@:-]*)*", re.ASCII)


class Upstream(Struct, frozen=True):
    """An HTTP server. With `strip_prefix`, it does not see the app's prefix.

    `authority` is HOST[:PORT], or the path of a socket if `scheme` is UNIX. `tls_name` replaces HOST as the
    name by which an HTTPS server is requested and verified. `group` and `base_path` are as in the records.
    """

    scheme: str
    authority: str
    strip_prefix: bool = False
    tls_name: str = ""
    group: str = ""
    base_path: str = ""

    @property
    def url(self) -> str:
        return f"{self.scheme}://{self.authority}"

    @property
    def host(self) -> str:
        """The host name or IP address. It is `localhost` for a Unix socket."""
        return "localhost" if self.scheme == UNIX else urlsplit(self.url).hostname or ""

    @property
    def port(self) -> int:
        return urlsplit(self.url).port or (443 if self.scheme == "https" else 80)

    @property
    def tls_authority(self) -> str:
        """The Host header for an HTTPS upstream. It has the same name as the TLS handshake (SNI)."""
        if not self.tls_name:
            return self.authority
        return self.tls_name if self.port == 443 else f"{self.tls_name}:{self.port}"

    @property
    def is_local(self) -> bool:
        """True if the address means something else on each machine, as a container's name does."""
        host = self.host
        is_one_label = "." not in host and ":" not in host
        return is_one_label or host.endswith(_LOCAL_SUFFIXES) or is_loopback(host) or is_wildcard(host)


def parse_target(text: str) -> Upstream:
    """Parse an upstream that may start with `GROUP=`, and may end with a path. Raises ValueError."""
    group, address, path = "", text.strip(), ""
    if grouped := re.fullmatch(r"([^=/:]*)=(.*)", address):
        group, address = checked_group(grouped[1]), grouped[2].strip()
    # A socket has no such path.
    found = re.fullmatch(r"((?:https?://)?(?!unix:?/)[^/]+)(/.*)", address, re.IGNORECASE)
    if found and not found[1].endswith(":"):
        address, path = found[1], found[2].rstrip("/")
    upstream = parse_upstream(address)
    if not _BASE_PATH.fullmatch(path):
        raise ValueError(f"{path[:80]!r} must be a plain path such as /v1, which precedes the request's")
    return replace(upstream, group=group, base_path=path)


@lru_cache(4_096)
def parse_upstream(text: str, strip_prefix: bool = False, tls_name: str = "") -> Upstream:
    """Parse a URL without a path, HOST:PORT, a port, a container's name or a socket. Raises ValueError."""
    text = text.strip()
    if socket := re.fullmatch(r"(?:unix:?/*)?(/[^/].*)", text, re.IGNORECASE):
        if not text.isprintable() or len(socket[1].encode()) > _SOCKET_PATH_MAX_BYTES:
            rule = f"one line of at most {_SOCKET_PATH_MAX_BYTES} bytes"
            raise ValueError(f"invalid upstream {text[:200]!r}: the path of a socket must be {rule}")
        return Upstream(UNIX, normpath(socket[1]), strip_prefix)
    if "@" in text:
        raise ValueError("the upstream's URL must not contain a user or password: `dws status` shows the URL")
    text = re.sub(r"^:?(\d+)$", r"localhost:\1", text)
    invalid = ValueError(
        f"invalid upstream {text[:200]!r}: expected an HTTP(S) URL such as http://127.0.0.1:3000, HOST:PORT,"
        " or a socket such as unix:/run/app.sock"
    )
    try:
        url = urlsplit(text if "://" in text else f"//{text}")
        host, port = url.hostname or "", url.port
    except ValueError:
        raise invalid from None
    scheme = url.scheme or ("https" if port == 443 else "http")
    if scheme not in ("http", "https") or port == 0 or not re.fullmatch(r"[a-z0-9_.:-]+", host):
        raise invalid
    # Without a scheme or a port, a dot suggests a file name such as server.js.
    if len(host) > _HOST_MAX_CHARS or not (url.scheme or port or "." not in host):
        raise invalid
    upstream = Upstream(scheme, bracketed(host) + (f":{port}" if port else ""), strip_prefix, tls_name)
    if url.path not in ("", "/") or url.query or url.fragment:
        raise ValueError(f"the upstream {text[:200]!r} must not have a path or query: use {upstream.url}")
    return upstream


def why_forbidden(
    address: str, port: int, listeners: Collection[tuple[str, int]] = (),
    is_own: Callable[[str], bool] = lambda address: False,
) -> str:  # fmt: skip
    """Return why a proxy must not connect to an IP address and port, or "".

    Args:
        listeners: The addresses and ports of the cluster's nodes. A wildcard stands for this machine.
        is_own: Returns True for an address of this machine, apart from loopback addresses.
    """
    parsed = ip_address(address.partition("%")[0])
    parsed = getattr(parsed, "ipv4_mapped", None) or parsed
    if parsed.is_link_local or parsed in _METADATA:
        return f"{parsed} is a link-local or metadata address, which could reveal this machine's credentials"
    # Linux connects to a loopback address in place of a wildcard.
    plain = ("127.0.0.1" if parsed.version == 4 else "::1") if parsed.is_unspecified else str(parsed)
    for host in (host for host, its_port in listeners if its_port == port):
        if host == plain or (is_wildcard(host) and (is_loopback(plain) or is_own(plain))):
            return f"port {port} on {plain} belongs to dws itself; give the application's port"
    return ""
