"""Several processes that serve HTTP on one port, and the parent that keeps them.

Each worker has a listening socket of its own, and the kernel spreads connections over these. The parent holds
them open: a connection that comes for a dead worker waits for its successor. Workers get the parent's
settings as they are, so one that starts later reads no file that has changed since.
What must not live here: what a worker serves (gateway.py, endpoint.py).
"""

import logging
import socket
from collections.abc import Callable, Sequence

from msgspec import Struct

from dws.nodes.child_command import child_command
from dws.nodes.worker_slots import WorkerSlot, supervise_slots
from patterns.zeromq import interrupts

_log = logging.getLogger(__name__)


class Worker(Struct, frozen=True):
    """number: from 0, and its successor's, too. listener, shared: descriptors that it has inherited."""

    number: int
    listener: int
    shared: tuple[int, ...]

    def listening_socket(self) -> socket.socket:
        listener = socket.socket(fileno=self.listener)
        listener.setblocking(False)
        return listener


def run_workers(
    role: str,
    settings: Struct,
    listeners: Sequence[socket.socket],
    on_listening: Callable[[int], None],
    shared: tuple[int, ...] = (),
) -> int:
    """Keep a worker on each listener until SIGINT or SIGTERM, and close them. shared: descriptors that all
    workers get. Returns the exit code: not 0 if the first workers refuse the settings."""
    slots = []
    for number, listener in enumerate(listeners):
        worker = Worker(number, listener.fileno(), shared)
        command = child_command("http-worker", role, worker, settings)
        slots.append(WorkerSlot(command, f"worker {number}", _log, [worker.listener, *shared]))
    with supervise_slots(slots) as look:
        try:
            on_listening(listeners[0].getsockname()[1])
            code = 0
            while not code and not interrupts.is_noted():
                code = look()
            return code
        finally:
            # Before the last answers are waited for: nobody would accept a new connection.
            for listener in listeners:
                listener.close()
