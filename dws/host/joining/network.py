"""What a new host needs to know about its machine: its name, its addresses, and which ports are open."""

import errno
import re
import socket
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Final

from dws.errors import ConfigError, Refused, Unreachable
from patterns.address import Address

_CONNECT_TIMEOUT_S: Final = 3.0

_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")


def host_name(given: str) -> str:
    """Return `given`, or else the first label of the machine's name. Raise ConfigError if it is invalid."""
    name = given or socket.gethostname().partition(".")[0]
    if not _NAME.fullmatch(name):
        raise ConfigError(
            f"invalid host name {name!r}: pass --name with up to 64 letters, digits, dots, hyphens or"
            " underscores"
        )
    return name


def interface_addresses() -> list[tuple[str, str]]:
    """Return (interface, address) for each IP address of this machine's running interfaces."""
    import psutil  # imported late, because an idle agent does not need it

    down = {name for name, stats in psutil.net_if_stats().items() if not stats.isup}
    return [
        (name, each.address)
        for name, addresses in psutil.net_if_addrs().items()
        for each in addresses
        if name not in down and each.family in (socket.AF_INET, socket.AF_INET6)
    ]


def address_towards(peer: Address) -> str:
    """Return the address from which this machine connects to `peer`."""
    try:
        with socket.socket(_family(peer.host), socket.SOCK_DGRAM) as probe:
            probe.connect((peer.host, peer.port))  # this only selects a route, and sends nothing
            return str(probe.getsockname()[0])
    except OSError as error:
        raise Unreachable(f"{peer}: {error.strerror}") from None


@contextmanager
def listening(host: str, ports: Iterable[int]) -> Iterator[None]:
    """Keep the ports open, so that another host can test them. Raise DwsError if one is not available."""
    with ExitStack() as stack:
        for port in ports:
            try:
                stack.enter_context(socket.create_server((host, port), family=_family(host)))
            except OSError as error:
                if error.errno == errno.EADDRINUSE:
                    remedy = "stop its listener, or choose another --bind or --port"
                    raise Refused(f"port {port} on {host} is already in use; {remedy}") from None
                reason = str(error.strerror).partition(" (")[0]
                raise ConfigError(
                    f"cannot listen on {host}: {reason}; `ip -brief address` lists this machine's addresses"
                ) from None
        yield


def connection_error(host: str, ports: Iterable[int]) -> str | None:
    """Return the first of the ports that accepts no connection, as text with the reason, or None."""
    for port in ports:
        try:
            socket.create_connection((host, port), _CONNECT_TIMEOUT_S).close()
        except OSError as error:
            return f"{Address(host, port)} ({error.strerror or error})"
    return None


def _family(host: str) -> socket.AddressFamily:
    """Return the address family that the nodes use for a host: IPv4, unless it has only IPv6."""
    return min(family for family, *_ in socket.getaddrinfo(host, None))
