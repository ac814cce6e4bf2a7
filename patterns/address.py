"""A network address, and its text forms: `HOST:PORT`, `tcp://HOST:PORT` and URLs.

An IPv6 host is written in brackets whenever a port follows it, as in `tcp://[::1]:5555`. Nothing here
resolves names or opens sockets.
"""

import re
from dataclasses import dataclass
from ipaddress import IPv6Address
from typing import Final, Self

PORT_MAX: Final = 65_535

_IPV4: Final = re.compile(r"[0-9.]+")
_PORT: Final = re.compile(r"[0-9]{1,9}|\*")


@dataclass(frozen=True)
class Address:
    """A host and a TCP port. Different spellings of one IPv6 address give equal objects.

    Attributes:
        host: A name, an IP address or `*`. It may be given in brackets, and is stored as `plain_host(host)`.
        port: The port number. 0 stands for any free port, which a ZeroMQ endpoint writes as `*`.
    """

    host: str
    port: int

    def __post_init__(self) -> None:
        object.__setattr__(self, "host", plain_host(self.host))

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse `HOST:PORT` or `SCHEME://HOST:PORT`, dropping the scheme. Raise ValueError if invalid."""
        if error := ipv6_error(text):
            raise ValueError(error)
        host, _, port = _split_scheme(text)[1].rpartition(":")
        if not host or not _PORT.fullmatch(port):
            raise ValueError(f"{text!r} is not an address; expected a host and a port")
        number = 0 if port == "*" else int(port)
        if number > PORT_MAX:
            raise ValueError(f"{text!r} has an invalid port: expected 1 to {PORT_MAX}")
        return cls(host, number)

    @property
    def endpoint(self) -> str:
        """The ZeroMQ endpoint, such as `tcp://[::1]:5555`."""
        return f"tcp://{bracketed(self.host)}:{self.port or '*'}"

    def url(self, scheme: str) -> str:
        """Return the URL without a path, such as `http://[::1]:8080`."""
        return f"{scheme}://{self}"

    def __str__(self) -> str:
        return f"{bracketed(self.host)}:{self.port}"


def is_ipv6(host: str) -> bool:
    """Return True if `host` is an IPv6 address, with or without brackets."""
    return _ipv6(host) is not None


def is_ip(host: str) -> bool:
    """Return True if `host` is a numeric IPv4 or IPv6 address, which needs no DNS lookup."""
    return _IPV4.fullmatch(host) is not None or is_ipv6(host)


def plain_host(host: str) -> str:
    """Return a host as the socket functions take it. An IPv6 address loses its brackets and gets its shortest
    spelling, and an IPv4-mapped one (`::ffff:192.0.2.1`) becomes IPv4. Any other text is returned as is."""
    address = _ipv6(host)
    return host if address is None else str(address.ipv4_mapped or address)


def bracketed(host: str) -> str:
    """Return a host as it is written before a port: in brackets if it is an IPv6 address."""
    return f"[{host}]" if ":" in host and not host.startswith("[") else host


def ipv6_error(text: str) -> str | None:
    """Return an error message if `[SCHEME://]HOST:PORT` has a malformed IPv6 host, otherwise None. If only
    the brackets or the port are missing, the message shows the right form."""
    scheme, netloc = _split_scheme(text)
    host, _, port = netloc.rpartition(":")
    if is_ipv6(host) and _PORT.fullmatch(port):
        if host.startswith("["):
            return None
        return f"{text!r} has an IPv6 address without brackets; write {scheme}[{host}]:{port}"
    if is_ipv6(netloc):
        return f"{text!r} has an IPv6 address but no port; write {scheme}{bracketed(netloc)}:PORT"
    if not is_ipv6(host) and (":" in host or "[" in netloc or "]" in netloc):
        return f"{text!r} has an invalid host; an IPv6 address is written as {scheme}[::1]:PORT"
    return None


def _split_scheme(text: str) -> tuple[str, str]:
    """Return `SCHEME://`, or "" if there is none, and the `HOST:PORT` that follows it."""
    scheme, slashes, netloc = text.rpartition("://")
    # ZeroMQ allows a source address before the peer's: `tcp://SOURCE:PORT;HOST:PORT`.
    return scheme + slashes, netloc.rpartition(";")[2]


def _ipv6(host: str) -> IPv6Address | None:
    if ":" not in host:
        return None
    try:
        return IPv6Address(host[1:-1] if host.startswith("[") and host.endswith("]") else host)
    except ValueError:
        return None
