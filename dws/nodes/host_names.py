"""What the hosts that endpoints name are: whether they have an address, and which.

libzmq looks names up whenever it connects, and says nothing where there is none: its caller waits for an
answer that never comes. Of several addresses it takes the first. What lives here: look-ups before that, whose
outcome can be told, and the addresses of balancers that share a name. What must not: connecting. The
system's resolver takes its time where no name server answers, and blocks its caller, so it is asked in
threads.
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

#: What the resolver says of a name that does not exist, or has no IPv4 address. Anything else may pass.
_NOBODY: Final = (socket.EAI_NONAME, socket.EAI_NODATA)
#: From one look-up of balancers' names to the next, while none of them leads.
_AGAIN_S: Final = 3.0
_ADDRESS: Final = re.compile(r"[0-9.]+", re.ASCII)


def look_up(endpoints: str, within_s: float) -> str:
    """Raises Unreachable if none of these hosts exists. What is in doubt, in words, unless one is known."""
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
    """For a node, which goes on trying and is not to wait: the log tells of each host that does not exist."""

    def tell(host: str) -> None:
        fault = _fault(host)
        if fault is not None:
            _log.error("the address of %s is not known: %s; trying on", host, _words(fault))

    for host in _hosts(endpoints):
        _in_thread(partial(tell, host))


class Addresses:
    """Endpoints, with one for each address of a name that has several. A name that has one stays a name:
    libzmq looks it up again whenever it connects, so that the host it stands for may move."""

    def __init__(self, endpoints: Sequence[str]) -> None:
        self._found = {endpoint: [endpoint] for endpoint in endpoints}
        self.named = [each for each in endpoints if not _ADDRESS.fullmatch(parts_of(each)[0])]
        """Those that may have several addresses."""
        self.are_coming = False
        """Whether a look-up is under way that may tell more."""
        self._is_looking = False
        self._look_at = 0.0

    def look_up(self, now: float) -> list[str]:
        """As far as they are known. Has them looked up, unless that is under way or has just been done; what
        is found is told next time."""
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
                # What was known of it may still hold.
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
    """Raises gaierror."""
    try:
        found = socket.getaddrinfo(host, None, socket.AF_INET, socket.SOCK_STREAM)
    except UnicodeError:
        # A label of over 63 characters, which no name server knows either.
        raise socket.gaierror(socket.EAI_NONAME, "no possible name") from None
    return [str(address[0]) for *_, address in found]
