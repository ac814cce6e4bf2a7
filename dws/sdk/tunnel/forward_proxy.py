"""The proxy that HTTPS_PROXY names. It carries only TLS, so it never sees a token."""

from base64 import b64encode
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field
from http.client import HTTPResponse
from ipaddress import ip_address, ip_network
from socket import IPPROTO_TCP, TCP_NODELAY, create_connection, socket
from urllib.parse import unquote_to_bytes, urlsplit

from dws.errors import ConfigError, GatewayUnreachable
from dws.protocol.addresses import host_name, is_loopback, parse_host, split_netloc
from patterns.address import bracketed


@dataclass(frozen=True)
class Proxy:
    host: str
    port: int
    credentials: bytes = field(default=b"", repr=False)

    def __str__(self) -> str:
        return f"the proxy {bracketed(self.host)}:{self.port} (HTTPS_PROXY)"

    def connect(self, stream: socket, host: str, port: int) -> None:
        """Ask the proxy to join `stream` to a server. Raises DwsError if the proxy declines."""
        target = f"{bracketed(host)}:{port}"
        head = f"CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n"
        if self.credentials:
            head += f"Proxy-Authorization: Basic {b64encode(self.credentials).decode()}\r\n"
        stream.sendall(f"{head}\r\n".encode())
        with HTTPResponse(stream) as response:
            response.begin()
        if 200 <= (status := response.status) < 300:
            return
        failure = f"{self} returned HTTP {status} for {target}"
        if status in (401, 407):
            raise ConfigError(f"{failure}; give it a valid login, as in http://USER:PASSWORD@HOST:PORT")
        kind = GatewayUnreachable if status >= 500 or status in (408, 429) else ConfigError
        raise kind(f"{failure}; check that the proxy can reach that address, or add {host} to NO_PROXY")


def open_stream(host: str, port: int, proxy: Proxy | None, timeout_s: float, address: str = "") -> socket:
    """Return a TCP connection to a server. `address` selects an IP address of the proxy or the server."""
    peer, peer_port = (proxy.host, proxy.port) if proxy else (host, port)
    with ExitStack() as stack:
        stream = stack.enter_context(create_connection((address or peer, peer_port), timeout_s))
        stream.setsockopt(IPPROTO_TCP, TCP_NODELAY, 1)
        if proxy:
            proxy.connect(stream, host, port)
        stack.pop_all()
    return stream


def proxy_url(host: str, port: int, environment: Mapping[str, str]) -> str:
    """Return the URL of the proxy for an HTTPS server, or "" if it is reached directly."""
    # As in curl and urllib, the lower-case variables win.
    url = environment.get("https_proxy", environment.get("HTTPS_PROXY", "")).strip()
    exempt = environment.get("no_proxy", environment.get("NO_PROXY", "")).replace(",", " ").split()
    is_local = is_loopback(host) or host.endswith(".localhost")
    return "" if is_local or any(_matches(entry, host, port) for entry in exempt) else url


def parse_proxy(url: str, host: str) -> Proxy:
    """Return the proxy at `url`, which is to reach `host`. Raises ConfigError if the URL is not usable."""
    try:
        return _parse(url)
    except ValueError:
        # Any part of a malformed URL may be a piece of the password, so the message quotes nothing.
        raise ConfigError(
            "HTTPS_PROXY must have the form http://[USER:PASSWORD@]HOST:PORT, with a percent-encoded "
            f"password; SOCKS and https:// proxies are not supported. Change it, or add {host} to NO_PROXY"
        ) from None


def _parse(url: str) -> Proxy:
    parts = urlsplit(url if "://" in url else f"http://{url}")
    if parts.scheme != "http" or parts.path.strip("/") or parts.query or parts.fragment:
        raise ValueError("not the URL of an HTTP proxy")
    login = "" if parts.username is None else f"{parts.username}:{parts.password or ''}"
    return Proxy(parse_host(parts.hostname or ""), parts.port or 80, unquote_to_bytes(login))


def _matches(entry: str, host: str, port: int) -> bool:
    """Return True if an entry of NO_PROXY, which is `*`, a network or a domain, covers the server."""
    if split_netloc(entry)[1] not in ("", str(port)):
        return False
    name = host_name(entry)
    try:
        return ip_address(host) in ip_network(name, strict=False)
    except ValueError:
        return name == "*" or f".{host_name(host)}".endswith(f".{name.lstrip('*.')}")
