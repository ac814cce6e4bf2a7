"""Host name lookups that decide between IPv4 and IPv6.

A name that has an IPv4 address is always reached over IPv4. Only a name without one is reached over IPv6. A
name with both, such as `localhost`, therefore reaches a peer that listens only on IPv4.
"""

import socket
import threading
import time
from contextlib import suppress
from functools import lru_cache
from typing import Final

from patterns.address import is_ipv6, plain_host

#: How long a caller waits for the first lookup of a name. Later lookups never block.
_FIRST_WAIT_S: Final = 0.25
#: The minimum interval between lookups of one name.
_LOOKUP_INTERVAL_S: Final = 3.0
_NAMES_MAX: Final = 4096


def addresses_of(host: str) -> list[str]:
    """Return the IPv4 addresses of `host`, or its IPv6 addresses if it has none. This blocks, and raises
    socket.gaierror if the lookup fails."""
    try:
        try:
            found = socket.getaddrinfo(host, None, socket.AF_INET, socket.SOCK_STREAM)
        except socket.gaierror:
            # Ask for both families, because the failure of the IPv4 lookup may have been temporary.
            found = socket.getaddrinfo(host, None, socket.AF_UNSPEC, socket.SOCK_STREAM)
    except UnicodeError:
        # The name has a label of over 63 characters, which DNS does not allow.
        raise socket.gaierror(socket.EAI_NONAME, "invalid host name") from None
    addresses = list(dict.fromkeys(str(address[0]) for *_, address in found))
    return [address for address in addresses if not is_ipv6(address)] or addresses


def bind_address(host: str) -> str:
    """Return the IP address on which to listen for `host`, where "" means all IPv4 addresses. This blocks,
    and raises socket.gaierror if the lookup fails."""
    return addresses_of(plain_host(host) or "0.0.0.0")[0]


def is_ipv6_only(name: str) -> bool | None:
    """Return True if the host name has only IPv6 addresses, or None if no lookup has succeeded yet.

    The result is cached, and a call refreshes an old result in the background. Only the first call for a name
    waits for the lookup, and only briefly.
    """
    return _cached(name).is_ipv6_only()


class _Name:
    """The result of the last successful lookup of one host name."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._result: bool | None = None
        self._start_lookup().join(_FIRST_WAIT_S)

    def is_ipv6_only(self) -> bool | None:
        if time.monotonic() >= self._next_lookup_at and not self._thread.is_alive():
            self._start_lookup()
        return self._result

    def _start_lookup(self) -> threading.Thread:
        self._next_lookup_at = time.monotonic() + _LOOKUP_INTERVAL_S
        self._thread = thread = threading.Thread(target=self._look_up, name="look-up", daemon=True)
        thread.start()
        return thread

    def _look_up(self) -> None:
        with suppress(OSError):
            self._result = any(map(is_ipv6, addresses_of(self._name)))


_cached: Final = lru_cache(maxsize=_NAMES_MAX)(_Name)
