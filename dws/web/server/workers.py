"""Running several HTTP worker processes on one port under a supervising parent.

Each worker has its own listening socket, and the kernel distributes connections among them. The parent keeps
the sockets open, so connections for a dead worker wait for its replacement. Workers receive the parent's
settings, so a restarted worker is not affected by later changes to the configuration file.
"""

import logging
import os
import socket
from collections.abc import Callable, Mapping, Sequence

from msgspec import Struct

from dws.runtime.child_command import child_command
from dws.runtime.prefork import WorkerSlot, supervise_slots
from dws.web.server.handover import ChannelListener, Peer
from patterns.zeromq import interrupts

_log = logging.getLogger("dws.http.workers")


class Worker(Struct, frozen=True):
    """An HTTP worker process's index, which is kept across restarts, and its inherited file descriptors."""

    number: int
    listener: int
    shared: tuple[int, ...]
    plain_listeners: dict[str, int]
    """All further ports by label, with or without TLS."""
    main_pid: int
    """The ancestor of all workers."""
    channels: dict[str, Peer] = {}
    """For a bulk worker, whose listeners are channels from its parent: the address of each port, by label."""

    @property
    def descriptors(self) -> list[int]:
        return [self.listener, *self.shared, *self.plain_listeners.values()]

    def listening_socket(self) -> socket.socket:
        return self._inherited("", self.listener)

    def extra_sockets(self) -> dict[str, socket.socket]:
        return {label: self._inherited(label, each) for label, each in self.plain_listeners.items()}

    def _inherited(self, label: str, descriptor: int) -> socket.socket:
        if self.channels:
            return ChannelListener(descriptor, self.channels[label])
        listener = socket.socket(fileno=descriptor)
        listener.setblocking(False)
        return listener


def run_workers(
    role: str,
    settings: Struct,
    listeners: Sequence[socket.socket],
    on_listening: Callable[[int], None],
    shared: tuple[int, ...] = (),
    extra: Mapping[str, socket.socket] = {},
    is_ready: Callable[[], bool] = lambda: True,
    drain_s: float = 0.0,
) -> int:
    """Run one worker per listener until SIGINT or SIGTERM, then close the listeners.

    All workers inherit the descriptors in `shared`, and the listeners of the further ports in `extra`. Return
    the exit code, which is non-zero if they reject the settings. `on_listening` waits for `is_ready`.
    """
    slots = []
    by_label = {label: each.fileno() for label, each in extra.items()}
    for number, listener in enumerate(listeners):
        worker = Worker(number, listener.fileno(), shared, by_label, os.getpid())
        command = child_command("http-worker", role, worker, settings)
        slots.append(WorkerSlot(command, f"worker {number}", _log, worker.descriptors))
    with supervise_slots(slots, drain_s) as poll:
        try:
            code, is_announced = 0, False
            while not code and not interrupts.is_noted():
                if not is_announced and (is_announced := is_ready()):
                    on_listening(listeners[0].getsockname()[1])
                code = poll()
            return code
        finally:
            # Close before waiting for the last responses, because no worker would accept a new connection.
            for listener in (*listeners, *extra.values()):
                listener.close()
