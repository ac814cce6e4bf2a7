"""CURVE encryption and authentication for a node's sockets."""

from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Final

import zmq

from dws.auth.keyring import keyring_of
from dws.primitives.key_refusals import GROUP, ROTATION_GROUP, Reason
from patterns.zeromq.curve import Secure
from patterns.zeromq.handshake import ForeignKeyMonitor
from patterns.zeromq.reactor import Reactor
from patterns.zeromq.zap import ZapHandler

_ROUND: Final = 16
_FAILURES_PER_ROUND: Final = 1024


class SocketSecurity:
    """Sets up encryption and authentication for one node's sockets. Create it before the sockets. `path` is
    the cluster key file, or None to turn both off. An invalid file raises ConfigError."""

    def __init__(self, context: "zmq.Context[zmq.Socket[bytes]]", path: Path | None) -> None:
        self.keyring = keyring_of(path)
        self._zap = ZapHandler(context, self.keyring.admit) if self.keyring is not None else None
        self._monitors: list[ForeignKeyMonitor] = []

    @property
    def counters(self) -> dict[str, Mapping[str, int]]:
        """The failed authentications and the state of the key rotation, as groups for the node's metrics."""
        keyring = self.keyring
        return {GROUP: keyring.refusals, ROTATION_GROUP: keyring.rotation_counters} if keyring else {}

    @property
    def connecting(self) -> Secure | None:
        """The function that sets up encryption on an outgoing socket, or None if encryption is off."""
        return self.keyring.secure if self.keyring is not None else None

    def listening(self, port: str) -> Secure | None:
        """Return a function that encrypts a listening socket, or None without keys. `port` says who may
        connect: "all" (clients too) or "nodes"."""
        return self.keyring.listening(port) if self.keyring is not None else None

    def attend(self, reactor: Reactor) -> None:
        """Register the authentication (ZAP) handler with the node's event loop."""
        if self._zap is not None:
            reactor.add(self._zap.socket, self._zap.drain, _ROUND)

    def count_foreign_keys(self, reactor: Reactor, socket: "zmq.Socket[bytes]") -> None:
        """Start counting connections to a listening socket that use the keys of another cluster."""
        if self.keyring is not None:
            monitor = ForeignKeyMonitor(socket, partial(self.keyring.refusals.add, Reason.FOREIGN))
            self._monitors.append(monitor)
            reactor.add(monitor.socket, monitor.drain, _FAILURES_PER_ROUND, is_told=True)

    def refresh(self) -> None:
        """Reload the keys if they have changed. Call this on every event loop iteration."""
        if self.keyring is not None:
            self.keyring.refresh()

    def close(self) -> None:
        """Stop authenticating and monitoring connections. Call this before closing the monitored sockets."""
        for monitor in self._monitors:
            monitor.close()
        if self._zap is not None:
            self._zap.close()
