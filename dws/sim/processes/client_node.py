"""A simulated client process, which runs the production put and get code on the simulated network."""

from collections.abc import Callable, Sequence
from functools import partial
from math import inf
from random import Random
from typing import Any

from dws.client.balancers import PING_S, PROBE_S, SILENT_S, LeaderTracker
from dws.client.batching.caller import Caller
from dws.client.batching.coalescer import Coalescer
from dws.client.batching.shared_put import SharedPut, SharedWrite
from dws.client.operation import Directory, Operation, Send
from dws.errors import DwsError
from dws.protocol import messages
from dws.protocol.messages import Error, Ping, Relay, Remove, Reserve, encode
from dws.sim.processes.balancer_links import configured_balancers
from dws.sim.processes.nodes import Calls, Node, NodeEnvironment

Finished = Callable[[Any], None]


class ClientNode(Node):
    """A simulated client that runs any number of operations concurrently."""

    def __init__(self, world: NodeEnvironment, name: str, place: str = "") -> None:
        super().__init__(world, name)
        self.max_stale_s = 0.0
        self.place = place

    def begin(self) -> None:
        self.directory = Directory(self.max_stale_s, self.place)
        # In every other run, the clients write as gateways do.
        self.directory.is_node = self.world.seed % 2 == 1
        self.running: dict[Operation, Finished] = {}
        self.calls = Calls(self, self._answered, learn_realm=True)
        self._balancers = LeaderTracker(configured_balancers(self.world, self.host.life), self.directory)
        self._search_at = inf

    def run(self, operation: Operation, finished: Finished) -> None:
        """Start an operation. `finished(operation)` is called once it has a result or an error."""
        operation.began = self.now
        if not self.running:
            self._reset_idle_timer()
        self.running[operation] = finished
        self._send(operation, operation.start(self.now))
        self.arm()

    def nudge(self, operation: Operation) -> None:
        """Continue an upload whose source has more bytes."""
        if operation in self.running:
            self._send(operation, operation.tick(self.now))
            self.arm()

    def abandon(self) -> None:
        """Simulate an undetected client crash: messages already sent still arrive, but no more are sent."""
        self.running.clear()

    def wake_at(self) -> float:
        wake_at = min(self.calls.wake_at(), self._search_at if self.running else inf)
        for operation in self.running:
            wake_at = min(wake_at, operation.wake_at())
        return wake_at

    def woken(self) -> None:
        if self.running and self.now >= self._search_at:
            self._search_at = self.now + PROBE_S
            self._send_probes(self._balancers.probes())
        for operation, tag, endpoint in self.calls.expire(self.now, self._hoped_until):
            if operation in self.running:
                if endpoint == self._balancers.asked:
                    self._balancers.late()
                self._send(operation, operation.unanswered(tag, self.now))
        for operation in list(self.running):
            if operation in self.running:
                self._send(operation, operation.tick(self.now))

    def _hoped_until(self, asked: Any) -> float:
        operation, tag, _ = asked
        return operation.hoped_until(tag) if operation in self.running else 0.0

    def _reset_idle_timer(self) -> None:
        """Restart the timer that makes the client look for a new leader if its balancer stays silent."""
        self._search_at = self.now + SILENT_S if len(self.world.balancers) > 1 else inf

    def _send_probes(self, looks: list[tuple[str, Ping | Relay]]) -> None:
        for endpoint, look in looks:
            self.calls.call(endpoint, encode(look), (None, look, endpoint), self.now + PING_S)

    def _answered(self, asked: Any, body: memoryview, data: memoryview) -> None:
        operation, tag, endpoint = asked
        if operation is not None and operation not in self.running:
            return
        message = messages.decode_reply(body)
        if operation is None or (type(message) is Error and message.leader is not None):
            silent = self._balancers.asked
            if self._balancers.answered(endpoint, message, tag if operation is None else None):
                self.calls.requester.hasten(lambda tag: tag[2] == silent)
        if operation in self.running:
            self._reset_idle_timer()
            self._send(operation, operation.answered(tag, message, data, self.now))

    def _send(self, operation: Operation, sends: Sequence[Send]) -> None:
        self.world.acted()
        for send in sends:
            message = send.message
            if send.server == 0:
                if len(self.world.balancers) > 1:
                    self._send_probes(self._balancers.due_probes(self.now))
                endpoint = self._balancers.asked
                message = self._balancers.wrapped(message, send.timeout_s)
            elif send.server in self.directory.servers:
                endpoint = self.directory.servers[send.server].endpoint
            else:
                self._send(operation, operation.unanswered(send.tag, self.now))
                continue
            deadline = self.now + send.timeout_s
            tag = operation, send.tag, endpoint
            self.calls.call(endpoint, encode(message), tag, deadline, send.data, operation)
        if operation.finished:
            finished = self.running.pop(operation, None)
            if finished is not None:
                finished(operation)


class ProgramNode(ClientNode):
    """A simulated program whose concurrent callers share one client, which batches their requests."""

    def __init__(self, world: NodeEnvironment, name: str, place: str = "") -> None:
        super().__init__(world, name, place=place)
        self.batches: dict[bytes, Sequence[Caller]] = {}
        """For each write batch id, the callers whose pages the batch contains. Kept across restarts."""
        self._new_id = partial(Random(f"batches of {name}").randbytes, 16)

    def begin(self) -> None:
        super().begin()
        self._gather()

    def abandon(self) -> None:
        super().abandon()
        self._gather()

    def _gather(self) -> None:
        self.gathering = Coalescer(self.directory, self._new_id, lambda sources: None)

    def leave(self, caller: Caller) -> None:
        if operation := self.gathering.leave(caller):
            operation.fail(DwsError("cancelled by the caller"))
            self._send(operation, operation.abort() if isinstance(operation, SharedPut) else [])
        self.arm()

    def wake_at(self) -> float:
        return min(super().wake_at(), max(self.now, self.gathering.wake_at()))

    def woken(self) -> None:
        super().woken()
        for operation in self.gathering.due(self.now):
            self.run(operation, lambda _: None)

    def _send(self, operation: Operation, sends: Sequence[Send]) -> None:
        for send in sends:
            if isinstance(operation, SharedWrite) and isinstance(send.message, Reserve | Remove):
                self.batches[send.message.batch] = operation.writers
        super()._send(operation, sends)
