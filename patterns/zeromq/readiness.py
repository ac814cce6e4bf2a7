"""An epoll-based poller for ZeroMQ sockets whose cost does not grow with the number of idle sockets.

zmq.Poller checks every socket on each call, at 0.6 µs per socket. This poller waits on the sockets' file
descriptors and checks only sockets that may have new messages. The descriptors are edge-triggered, and any
send or receive on a socket can consume its notification. A socket that was used must therefore be checked
before the next wait, and the code that uses it must report the use.

Systems without epoll use `SelectPoller`, whose cost does grow.
"""

import os
import time
from collections.abc import Callable
from typing import Any, Final

import zmq
from zmq import zmq_poll

from patterns.zeromq.greenlets import threads_are_greenlets, wait_cooperatively
from patterns.zeromq.portable import READABLE, SelectPoller, make_poller
from patterns.zeromq.sockets import is_readable

Source = zmq.Socket[bytes] | int

_POLLIN: Final = int(zmq.POLLIN)
#: Interval between checks of all sockets. It limits the delay caused by an unreported use.
_CHECK_ALL_S: Final = 1.0


def nobody_to_tell(_: "zmq.Socket[bytes]") -> None:
    """Do nothing. The default for `used` callbacks, for pollers that need not be told about each send."""


class Readiness:
    """A poller that waits until ZeroMQ sockets or file descriptors are readable.

    A send or receive can consume a socket's readiness notification. For a socket added with `is_told=True`,
    the caller must therefore report each one with `used(socket)`, so that the poller rechecks the socket.
    Call `seen_empty(socket)` if the last operation found the socket empty.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._epoll = make_poller()
        self._pid = os.getpid()
        self._check_all_at = 0.0
        self._by_descriptor: dict[int, Any] = {}
        self._descriptors: dict[Source, int] = {}
        self._reported: set[Any] = set()
        self._unreported: set[Any] = set()
        self._to_check: set[Any] = set()
        self.used = self._to_check.add
        self.seen_empty = self._to_check.discard

    def add(self, source: Source, *, is_told: bool = False) -> None:
        """Register a socket or a file descriptor for polling.

        Set `is_told` if every send and receive on the socket is reported by calling `used`. The poller can
        then skip the socket while it is idle; other sockets are checked before every wait.
        """
        descriptor = source if isinstance(source, int) else int(source.getsockopt(zmq.FD))
        self._epoll.register(descriptor, READABLE)
        self._by_descriptor[descriptor] = source
        self._descriptors[source] = descriptor
        if not isinstance(source, int):
            (self._reported if is_told else self._unreported).add(source)
            # Notifications for earlier messages may already have been consumed.
            self._to_check.add(source)

    def remove(self, source: Source) -> None:
        """Unregister a socket or file descriptor. Call this before closing it."""
        descriptor = self._descriptors.pop(source)
        del self._by_descriptor[descriptor]
        if os.getpid() == self._pid:
            # A forked child shares its parent's epoll instance and must not modify it.
            self._epoll.unregister(descriptor)
        self._reported.discard(source)
        self._unreported.discard(source)

    def wait(self, timeout_s: float) -> list[Source]:
        """Wait up to `timeout_s` and return the readable sockets and file descriptors.

        A socket that was added with `is_told=True` may be returned although it has no message.
        """
        return self.listen(self.ask(), timeout_s)

    def ask(self) -> list[Source]:
        """Return the sockets that have waiting messages, by checking them directly and without blocking.
        epoll alone could miss them, because a send or receive can consume a socket's read notification."""
        to_check = self._to_check
        # Ignore sockets that were reported as used but are not registered.
        to_check &= self._reported
        to_check |= self._unreported
        now = self._clock()
        if now >= self._check_all_at:
            # An unreported use is a bug. This turns the resulting hang into a delay of one second.
            to_check |= self._reported
            self._check_all_at = now + _CHECK_ALL_S
        found: list[Any] = [socket for socket, _ in zmq_poll([(socket, _POLLIN) for socket in to_check], 0)]
        to_check.clear()
        return found

    def listen(self, found: list[Source], timeout_s: float) -> list[Source]:
        """Wait on epoll, append the readable sockets and file descriptors to the list `found`, and return it.

        If `found` already has entries, do not block. Other threads may meanwhile use or remove the sockets
        that were added with `is_told=True`, because this method does not touch them.
        """
        known = {None, *found}
        timeout_s = 0 if found else timeout_s
        # gevent has patched the calls that a SelectPoller makes, but not epoll.
        if threads_are_greenlets() and not isinstance(self._epoll, SelectPoller):
            wait_cooperatively(self._epoll.fileno(), timeout_s)
            timeout_s = 0
        # Fetch all events, or a request could time out although its reply has already arrived.
        at_most = len(self._by_descriptor) or 1
        for descriptor, _ in self._epoll.poll(timeout_s, at_most):
            source: Any = self._by_descriptor.get(descriptor)
            if source not in known and (source not in self._unreported or is_readable(source)):
                found.append(source)
        return found

    def close(self) -> None:
        """Close the epoll instance. The registered sockets stay open."""
        self._epoll.close()
