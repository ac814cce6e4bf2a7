"""DNS lookups for the hosts in endpoints. They run in threads, because the system resolver can block.

libzmq resolves a name on each connect, but reports no failures, so the caller waits forever for a reply. It
also uses only the first address. This module reports failed lookups, and finds all the addresses of balancers
that share a host name.
"""

import logging
import re
import socket
import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from queue import Empty, SimpleQueue
from typing import Final

from dws.addresses import listed, parts_of
from dws.errors import Unreachable

_log = logging.getLogger("dws.hosts")

#: Resolver errors for a name that does not exist or has no IPv4 address. Other errors may be temporary.
_NOBODY: Final = (socket.EAI_NONAME, socket.EAI_NODATA)
#: The minimum interval between lookups of the balancers' names while no leader is known.
_AGAIN_S: Final = 3.0
_ADDRESS: Final = re.compile(r"[0-9.]+", re.ASCII)


def look_up(endpoints: str, within_s: float) -> str:
    """Resolve the hosts of comma-separated endpoints. Raise Unreachable if none of the hosts exists.

    Return "" as soon as one host resolves, or a description of the problem if the result is inconclusive.
    """
    told: SimpleQueue[tuple[str, socket.gaierror | None]] = SimpleQueue()
    waits = _hosts(endpoints)

    def tell(host: str) -> None:
        told.put((host, _fault(host)))

    for host in waits:
        _in_thread(partial(tell, host))
    until = time.monotonic() + within_s
    faults: dict[str, socket.gaierror] = {}
    while len(faults) < len(waits):
        try:
            host, fault = told.get(timeout=max(0.0, until - time.monotonic()))
        except Empty:
            missing = ", ".join(host for host in waits if host not in faults)
            return f"the address of {missing} is still being looked up"
        if fault is None:
            return ""
        faults[host] = fault
    in_doubt = {host: fault for host, fault in faults.items() if fault.errno not in _NOBODY}
    if not in_doubt:
        raise Unreachable(f"no host is called {' or '.join(waits)}, or it has no IPv4 address")
    host, fault = next(iter(in_doubt.items()))
    return f"the address of {host} cannot be looked up now: {_words(fault)}"


def log_unknown(endpoints: str) -> None:
    """Log an error for each host in `endpoints` that does not resolve. This does not block or raise."""

    def tell(host: str) -> None:
        fault = _fault(host)
        if fault is not None:
            _log.error("the address of %s is not known: %s; trying on", host, _words(fault))

    for host in _hosts(endpoints):
        _in_thread(partial(tell, host))


class Addresses:
    """A resolver that expands each endpoint whose host has several addresses into one endpoint per address.

    A name with a single address is left unchanged, so that libzmq resolves it on each connect and the host
    can move.
    """

    def __init__(self, endpoints: Sequence[str]) -> None:
        self._found = {endpoint: [endpoint] for endpoint in endpoints}
        self.named = [each for each in endpoints if not _ADDRESS.fullmatch(parts_of(each)[0])]
        """The endpoints that use a host name and not an IP address."""
        self.are_coming = False
        """True while a lookup is in progress, so a later call may return more addresses."""
        self._is_looking = False
        self._look_at = 0.0

    def look_up(self, now: float) -> list[str]:
        """Return the endpoints known so far, and start a background lookup unless one is running or recent.
        """
        self.are_coming = self._is_looking
        found = list(dict.fromkeys(each for found in self._found.values() for each in found))
        if self.named and not self.are_coming and now >= self._look_at:
            self._look_at = now + _AGAIN_S
            self._is_looking = self.are_coming = True
            _in_thread(self._look)
        return found

    def _look(self) -> None:
        for endpoint in self.named:
            host, port = parts_of(endpoint)
            try:
                addresses = dict.fromkeys(_addresses(host))
            except OSError:
                # Keep the previous addresses, which may still be valid.
                continue
            several = [f"tcp://{each}:{port}" for each in addresses]
            self._found[endpoint] = several if len(several) > 1 else [endpoint]
        self._is_looking = False


def _hosts(endpoints: str) -> list[str]:
    return list(dict.fromkeys(parts_of(endpoint)[0] for endpoint in listed(endpoints)))


def _in_thread(function: Callable[[], None]) -> None:
    threading.Thread(target=function, name="dws-look-up", daemon=True).start()


def _words(fault: socket.gaierror) -> str:
    return (fault.strerror or str(fault)).lower()


def _fault(host: str) -> socket.gaierror | None:
    try:
        _addresses(host)
    except socket.gaierror as error:
        return error
    return None


def _addresses(host: str) -> list[str]:
    """Return the IPv4 addresses of `host`, or raise socket.gaierror."""
    try:
        found = socket.getaddrinfo(host, None, socket.AF_INET, socket.SOCK_STREAM)
    except UnicodeError:
        # A label of over 63 characters, which no name server knows either.
        raise socket.gaierror(socket.EAI_NONAME, "no possible name") from None
    return [str(address[0]) for *_, address in found]
