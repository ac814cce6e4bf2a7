"""A put or a removal played by hand: `Hand` keeps what it has sent, and a test says what comes back."""

from collections.abc import Callable
from typing import Any

from blake3 import blake3

from dws.client.operation import Directory, Send
from dws.client.outbox import PutItem
from dws.client.outcome import BatchOperation
from dws.client.upload import PutBatch
from dws.protocol.limits import LEVEL
from dws.protocol.messages import ANY, Await, Outcome, Ping, Pong, Reserve, Reserved, ServerRef, Stage, Staged
from dws.protocol.names import make_version

VERSION = make_version(3, 1)
PRIMARY = ServerRef(1, "web-1", "tcp://web-1:1", 11, level=LEVEL)
BACKUP = ServerRef(2, "web-2", "tcp://web-2:1", 22, level=LEVEL)
OTHER = ServerRef(2, "web-2", "tcp://web-2:1", 22, level=LEVEL)


class Source:
    """Bytes that may be read once only, or again."""

    def __init__(self, data: bytes, rereadable: bool = True) -> None:
        self.data = data
        self.rereadable = rereadable
        self.position = 0

    def read(self, offset: int, length: int) -> bytes:
        assert self.rereadable or offset >= self.position, "it cannot be read again"
        self.position = offset + 1
        return self.data[offset : offset + length]


def item(
    name: str, data: bytes = b"bytes", condition: int = ANY, *, known: bool = True, rereadable: bool = True
) -> PutItem:
    """known: size and digest are; else it is a stream that ends where it ends."""
    figures = (len(data), blake3(data).digest()) if known else ()
    return PutItem(name, Source(data, rereadable), *figures, condition=condition)


class Hand:
    """An operation, and what it has sent that nobody has answered."""

    def __init__(
        self, make: Callable[..., BatchOperation], *arguments: Any, deadline_s: float = 30.0
    ) -> None:
        self.now = 100.0
        self.ids: list[bytes] = []
        self.sent: list[Send] = []
        self.all_sent: list[Send] = []
        self.directory = Directory()
        self.operation = make(self.directory, self.now + deadline_s, self._new_id, *arguments)
        self._keep(self.operation.start(self.now))

    def _new_id(self) -> bytes:
        self.ids.append(bytes([len(self.ids) + 1]) * 16)
        return self.ids[-1]

    def _keep(self, sends: list[Send]) -> None:
        self.sent += sends
        self.all_sent += sends

    def kinds(self) -> list[str]:
        return [type(each.message).__name__ for each in self.sent]

    def next(self, kind: type[Any]) -> Send:
        """The eldest request of this kind that is not answered."""
        return next(each for each in self.sent if isinstance(each.message, kind))

    def answer(self, kind: type[Any], message: Any) -> Any:
        """Answer the eldest request of this kind: the request."""
        send = self.next(kind)
        self.sent.remove(send)
        self._keep(self.operation.answered(send.tag, message, None, self.now))
        return send.message

    def silence(self, kind: type[Any]) -> Any:
        """The eldest request of this kind gets no answer in time."""
        send = self.next(kind)
        self.sent.remove(send)
        self.now += send.timeout_s
        self._keep(self.operation.unanswered(send.tag, self.now))
        self.tick()
        return send.message

    def tick(self) -> None:
        self._keep(self.operation.tick(self.now))

    def wait(self, seconds: float) -> None:
        self.now += seconds
        self.tick()

    def place(
        self, primary: ServerRef | None = PRIMARY, skip: tuple[int, ...] = (), copies: int = 2
    ) -> Reserve:
        """From the start to a Reserve that is answered."""
        if Ping.__name__ in self.kinds():
            self.answer(Ping, Pong("balancer", 0, 3))
        placed = Reserved(3, VERSION, primary, list(skip), 30.0, copies, level=LEVEL)
        request: Reserve = self.answer(Reserve, placed)
        return request

    def stage(self) -> None:
        """All that was staged so far is acknowledged."""
        while Stage.__name__ in self.kinds():
            part = self.next(Stage).message.parts[-1]
            self.answer(Stage, Staged(part.page, part.offset + part.length))

    def outcome(self, state: str, **fields: Any) -> None:
        told: dict[str, Any] = {"version": VERSION, "stored": 0, "copies": 2} | fields
        self.answer(Await, Outcome(state, **told))

    @property
    def error(self) -> Any:
        return type(self.operation.error)


LATE = ["try-again", "not-held", "stale", "full"]


def reserved(primary: ServerRef | None = PRIMARY, skip: tuple[int, ...] = ()) -> Reserved:
    return Reserved(3, VERSION, primary, list(skip), 30.0, 2, level=LEVEL)


def put(*items: PutItem, deadline_s: float = 30.0, copies: int = 2) -> Hand:
    return Hand(PutBatch, list(items) or [item("/a")], copies, deadline_s=deadline_s)
