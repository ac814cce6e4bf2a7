"""A simulated program whose concurrent callers share one client, which batches their requests."""

from collections.abc import Sequence
from functools import partial
from random import Random

from dws.client.batching.caller import Caller
from dws.client.batching.coalescer import Coalescer
from dws.client.batching.shared_put import SharedPut, SharedWrite
from dws.client.operation import Operation, Send
from dws.errors import DwsError
from dws.protocol.messages import Remove, Reserve
from dws.sim.processes.client_node import ClientNode
from dws.sim.processes.nodes import NodeEnvironment


class ProgramNode(ClientNode):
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
