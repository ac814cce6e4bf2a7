"""The interface for persisting a balancer's decisions (catalog changes), and the single-balancer log."""

from collections.abc import Callable, Sequence
from typing import Any, Final, Protocol

import zmq

from dws.balancer.core.events import Persisted
from dws.protocol.messages import Error
from dws.stores.interface import Decision
from patterns.zeromq.reactor import Reactor
from patterns.zeromq.writer import Writer

#: The maximum number of queued decisions (RuntimeError beyond it), and of decisions per transaction.
QUEUE_DECISIONS: Final = 100_000
_BATCH_DECISIONS: Final = 1_000

#: A callback that notifies the reactor that a socket was used outside its handler (Readiness.used).
Used = Callable[["zmq.Socket[bytes]"], None]
Handle = Callable[[Any], None]


class DecisionLog(Protocol):
    """A durable log of catalog updates, which reports each one in order once it is persisted. Use it only in
    the event loop."""

    @property
    def refusal(self) -> Callable[[], Error | None] | None:
        """A function to call before each client request, or None if the balancer needs none. It returns an
        Error to reject the request (on a standby balancer, for example), or None to serve it."""

    def attend(self, reactor: Reactor) -> None:
        """Make the event loop wake up when a background write or etcd request of this log finishes."""

    def submit(self, decision: Decision) -> None: ...

    def wake_at(self) -> float | None:
        """Return the time.monotonic() value at which to call `on_round` for timed work, or None."""

    def on_round(self) -> None: ...

    def close(self) -> None:
        """Write the pending catalog updates, and raise any error that prevents this."""


class LocalLog:
    """The log of catalog updates for a single balancer, which writes directly to the local catalog."""

    refusal: Callable[[], Error | None] | None = None

    def __init__(
        self,
        context: "zmq.Context[zmq.Socket[bytes]]",
        commit: Callable[[Sequence[Decision]], Sequence[int]],
        handle: Handle,
        used: Used,
        rest: Callable[[], float | None],
        on_durable: Callable[[Decision], None] = lambda decision: None,
    ) -> None:
        self._on_durable = on_durable
        self._handle = handle
        # The writer thread calls `commit`, which returns the decisions' numbers, and `rest` when idle.
        self._writer: Writer[Decision, int] = Writer(
            context, "dws-writer", commit, {"decisions": (1, QUEUE_DECISIONS)}, _BATCH_DECISIONS, used, rest
        )

    def attend(self, reactor: Reactor) -> None:
        reactor.add(self._writer.socket, self._drain, 1, is_told=True)

    def submit(self, decision: Decision) -> None:
        if not self._writer.submit("decisions", decision, 1):
            raise RuntimeError(f"write queue overflow: over {QUEUE_DECISIONS} catalog updates are pending")

    def wake_at(self) -> float | None:
        return None

    def on_round(self) -> None:
        """Do nothing: a single balancer's catalog log has no periodic work for the event loop."""

    def close(self) -> None:
        self._writer.close()

    def _drain(self, limit: int) -> None:
        for decision, number in self._writer.results():
            self._on_durable(decision)
            self._handle(Persisted(number))
