"""DNS lookups for the hosts in endpoints. They run in threads, because the system resolver can block.

A socket waits silently for its host name to resolve, and uses only one of the addresses. This module reports
failed lookups, and finds all the addresses of balancers that share a host name.
"""

import logging
import socket
import threading
import time
from collections.abc import Callable, Sequence
from math import inf
from queue import Empty, SimpleQueue
from typing import Final

from dws.errors import ConfigError, Unreachable
from dws.protocol.addresses import FILE, is_valid_ip
from dws.runtime.endpoints import endpoints_of
from patterns.address import Address, is_ip
from patterns.zeromq.resolver import addresses_of, resolve

_log = logging.getLogger("dws.hosts")

#: Resolver errors for a name that does not exist or has no address. Other errors may be temporary.
UNKNOWN_HOST: Final = (socket.EAI_NONAME, socket.EAI_NODATA)
#: The minimum interval between lookups of the balancers' names while no leader is known.
_LOOKUP_INTERVAL_S: Final = 3.0
#: The minimum interval between reads of a file of endpoints.
_READ_INTERVAL_S: Final = 0.1


def look_up(endpoints: str, within_s: float) -> str:
    """Resolve the hosts of comma-separated endpoints. Raise Unreachable if none of the hosts exists. Return
    "" as soon as one host resolves, or a description of the problem if the result is inconclusive."""
    results: SimpleQueue[tuple[str, socket.gaierror | None]] = SimpleQueue()
    hosts = _hosts(endpoints)
    if any(map(is_valid_ip, hosts)):
        return ""
    _start_lookups(hosts, lambda host, failure: results.put((host, failure)))
    until = time.monotonic() + within_s
    failures: dict[str, socket.gaierror] = {}
    while len(failures) < len(hosts):
        try:
            host, failure = results.get(timeout=max(0.0, until - time.monotonic()))
        except Empty:
            missing = ", ".join(host for host in hosts if host not in failures)
            return f"the DNS lookup of {missing} has not finished yet"
        if failure is None:
            return ""
        failures[host] = failure
    temporary = {host: failure for host, failure in failures.items() if failure.errno not in UNKNOWN_HOST}
    if not temporary:
        raise Unreachable(f"cannot resolve {' or '.join(hosts)}: unknown host")
    host, failure = next(iter(temporary.items()))
    return f"cannot resolve {host} at the moment: {_error_text(failure)}"


def log_unknown(endpoints: str) -> None:
    """Log an error for each host in `endpoints` that does not resolve. This does not wait for DNS."""

    def log(host: str, failure: socket.gaierror | None) -> None:
        if failure is not None:
            _log.error("cannot resolve %s: %s; retrying", host, _error_text(failure))

    _start_lookups(_hosts(endpoints), log)


class Addresses:
    """The current endpoints for the items of a `balancer` setting. Raises ConfigError if an item is invalid.

    A file is expanded into its lines, and a host with several addresses into one endpoint per address. A
    name with one address is kept, so that its sockets follow the host when it moves."""

    def __init__(self, items: Sequence[str]) -> None:
        self.setting = ",".join(items)
        self._found = {endpoint: [endpoint] for endpoint in endpoints_of(self.setting)}
        self.has_file = any(item.startswith(FILE) for item in items)
        self.is_pending = False
        """True while a lookup is in progress, so a later call may return more addresses."""
        self._looked_up_at = -inf
        self._next_read_at = 0.0
        self._file_error = ""

    @property
    def named(self) -> list[str]:
        """The endpoints that use a host name and not an IP address."""
        return [each for each in self._found if not is_ip(Address.parse(each).host)]

    @property
    def endpoints(self) -> list[str]:
        """The endpoints as last read and resolved. The list is never empty."""
        return list(dict.fromkeys(each for found in self._found.values() for each in found))

    def look_up(self, now: float, dns_interval_s: float = _LOOKUP_INTERVAL_S) -> list[str]:
        """Read the files again, and return the endpoints. Start a background DNS refresh if one is due."""
        if self.has_file and now >= self._next_read_at:
            self._next_read_at = now + _READ_INTERVAL_S
            self._read_files()
        if self.is_pending or now >= self._looked_up_at + dns_interval_s:
            self._looked_up_at = now
            self._resolve()
        return self.endpoints

    def _read_files(self) -> None:
        try:
            endpoints = endpoints_of(self.setting)
        except ConfigError as error:
            if str(error) != self._file_error:
                _log.warning("%s; keeping the previous balancers", error)
            self._file_error = str(error)
            return
        self._file_error = ""
        if endpoints != list(self._found):
            self._found = {each: self._found.get(each, [each]) for each in endpoints}
            self._looked_up_at = -inf

    def _resolve(self) -> None:
        self.is_pending = False
        for endpoint in self.named:
            named = Address.parse(endpoint)
            name = resolve(named.host)
            self.is_pending |= name.is_pending
            found = [Address(each, named.port).endpoint for each in name.addresses]
            self._found[endpoint] = found if len(found) > 1 else [endpoint]


def _hosts(endpoints: str) -> list[str]:
    return list(dict.fromkeys(Address.parse(endpoint).host for endpoint in endpoints_of(endpoints)))


def _error_text(failure: socket.gaierror) -> str:
    return (failure.strerror or str(failure)).lower()


def _start_lookups(hosts: list[str], on_result: Callable[[str, socket.gaierror | None], None]) -> None:
    def check(host: str) -> None:
        try:
            addresses_of(host)
        except socket.gaierror as error:
            on_result(host, error)
        else:
            on_result(host, None)

    for host in hosts:
        threading.Thread(target=check, args=[host], name="dws-look-up", daemon=True).start()
