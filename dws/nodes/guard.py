"""One node's sockets with keys, or without.

What lives here: what both kinds of node do with a keyring, if they have one, and what the log says of it.
What must not: who may do what (keyring.py).
"""

import logging
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Final

import zmq

from dws.addresses import is_loopback
from dws.key_refusals import GROUP, Reason
from dws.nodes.keyring import keyring_of
from patterns.zeromq.curve import Secure
from patterns.zeromq.handshake import ForeignKeyMonitor
from patterns.zeromq.reactor import Reactor
from patterns.zeromq.zap import ZapHandler

_log = logging.getLogger("dws.keys")

_ROUND: Final = 16
_FAILURES_A_ROUND: Final = 1024


class Guard:
    """Made before the node's sockets. path: the nodes' file; None: no keys.

    Raises ConfigError if the file has no keys.
    """

    def __init__(self, context: "zmq.Context[zmq.Socket[bytes]]", path: Path | None) -> None:
        self.keyring = keyring_of(path)
        self._zap = ZapHandler(context, self.keyring.admit) if self.keyring is not None else None
        self._monitors: list[ForeignKeyMonitor] = []

    @property
    def counters(self) -> dict[str, Mapping[str, int]]:
        """The counts of refused keys, by their group name, to be added to the node's counters."""
        return {GROUP: self.keyring.refusals} if self.keyring is not None else {}

    @property
    def connecting(self) -> Secure | None:
        """For sockets that connect to other nodes."""
        return self.keyring.secure if self.keyring is not None else None

    def listening(self, port: str) -> Secure | None:
        """For sockets that are bound; port: of which kind (keyring.py)."""
        return self.keyring.listening(port) if self.keyring is not None else None

    def attend(self, reactor: Reactor) -> None:
        """Have questions of who may connect answered in the node's loop."""
        if self._zap is not None:
            reactor.add(self._zap.socket, self._zap.drain, _ROUND)

    def count_foreign_keys(self, reactor: Reactor, socket: "zmq.Socket[bytes]") -> None:
        """Count the peers that connect to a listening socket with the keys of another cluster."""
        if self.keyring is not None:
            monitor = ForeignKeyMonitor(socket, partial(self.keyring.refusals.add, Reason.FOREIGN))
            self._monitors.append(monitor)
            reactor.add(monitor.socket, monitor.drain, _FAILURES_A_ROUND, is_told=True)

    def refresh(self) -> None:
        """Each round."""
        if self.keyring is not None:
            self.keyring.refresh()

    def warn(self, bind: str) -> None:
        """Once, of a node that is open to others."""
        if self.keyring is None and not is_loopback(bind):
            _log.warning(
                "listens on %s without keys: whoever reaches its ports can read, change and delete every"
                " page; see `dws keys --help`",
                bind,
            )

    def close(self) -> None:
        """Call this before a socket given to `count_foreign_keys` is closed."""
        for monitor in self._monitors:
            monitor.close()
        if self._zap is not None:
            self._zap.close()
