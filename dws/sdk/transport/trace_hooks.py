"""Tracing hooks that report every request, reply and timeout of a client. Unused, they cost nothing."""

import time
from collections import deque
from collections.abc import Callable
from typing import Final, Protocol, TypeVar

import zmq

from dws.client.balancers import SURVEY
from dws.protocol.limits import FRAME_MAX_BYTES
from dws.protocol.messages import encode
from patterns.request_reply import HEADER_BYTES, Requester, request_id_of
from patterns.zeromq.calls import Calls, Connect
from patterns.zeromq.curve import Secure
from patterns.zeromq.readiness import nobody_to_tell

Tag = TypeVar("Tag")

#: The maximum number of pending requests per client.
PENDING_MAX: Final = 65_536
_SURVEY_BODY: Final = encode(SURVEY)
_SURVEYS_KEPT: Final = 64


class Observer(Protocol):
    """Receives a client's message events, from one thread at a time. Times are from time.monotonic()."""

    def sent(
        self, now: float, request_id: int, endpoint: str, body: bytes, data_bytes: int, patience_s: float,
        *, is_on_the_way: bool,
    ) -> None:  # fmt: skip
        """Report a sent request. `is_on_the_way` is False if a full send queue dropped the request."""

    def received(self, now: float, request_id: int, body: memoryview, data_bytes: int) -> None:
        """A tracing hook, called when the client receives the reply to a pending request."""

    def expired(self, now: float, request_id: int) -> None:
        """Report that a request got no reply by its deadline."""

    def late(self, now: float, request_id: int, endpoint: str, body: memoryview) -> None:
        """A tracing hook, called when a reply arrives for a request that the client no longer waits for."""


class _ObservedRequester(Requester[Tag]):
    """Tracks pending requests, and reports their timeouts and late replies to an observer."""

    def __init__(self, first_id: int, observer: Observer) -> None:
        super().__init__(first_id, pending_max=PENDING_MAX, learn_realm=True)
        self.last_id = 0
        self.endpoint = ""
        self.observer = observer
        self.surveys: deque[int] = deque(maxlen=_SURVEYS_KEPT)
        """The ids of recent requests for the list of balancers. They serve no call, and are not reported."""

    def receive(self, frame: bytes) -> tuple[int, Tag, memoryview] | None:
        received = super().receive(frame)
        if received is not None:
            self.last_id = received[0]
        elif (request_id := request_id_of(frame)) is not None and request_id not in self.surveys:
            body = memoryview(frame)[HEADER_BYTES:]
            self.observer.late(time.monotonic(), request_id, self.endpoint, body)
        return received

    def expire(self, now: float, hoped_until: Callable[[Tag], float] | None = None) -> list[tuple[int, Tag]]:
        expired = super().expire(now, hoped_until)
        for request_id, _ in expired:
            if request_id not in self.surveys:
                self.observer.expired(now, request_id)
        return expired


class ObservedCalls(Calls[Tag]):
    """A client's request/reply sockets, which report every request and reply to the requester's observer."""

    requester: _ObservedRequester[Tag]

    def call(
        self, endpoint: str, body: bytes, tag: Tag, deadline: float, data: "bytes | memoryview | None" = None
    ) -> int:
        now, not_sent = time.monotonic(), self.counters["not-sent-full"]
        request_id = super().call(endpoint, body, tag, deadline, data)
        if body == _SURVEY_BODY:
            self.requester.surveys.append(request_id)
            return request_id
        is_on_the_way = self.counters["not-sent-full"] == not_sent
        data_bytes = 0 if data is None else len(data)
        self.requester.observer.sent(
            now, request_id, endpoint, body, data_bytes, deadline - now, is_on_the_way=is_on_the_way
        )
        return request_id

    def receive(self, socket: "zmq.Socket[bytes]") -> "tuple[Tag, memoryview, zmq.Frame | None] | None":
        self.requester.endpoint = next((name for name, link in self._links.items() if link is socket), "")
        received = super().receive(socket)
        if received is not None and self.requester.last_id not in self.requester.surveys:
            _, body, data = received
            data_bytes = 0 if data is None else len(data)
            self.requester.observer.received(time.monotonic(), self.requester.last_id, body, data_bytes)
        return received


def make_calls(
    context: "zmq.Context[zmq.Socket[bytes]]",
    first_id: int,
    on_socket: Callable[["zmq.Socket[bytes]", bool], None],
    observer: Observer | None,
    secure: Secure | None,
    used: "Callable[[zmq.Socket[bytes]], None]" = nobody_to_tell,
    connect: Connect | None = None,
) -> Calls[Tag]:
    """Create a client's request/reply layer, with tracing hooks only if there is an observer."""
    requester: Requester[Tag]
    if observer is None:
        kind, requester = Calls[Tag], Requester(first_id, pending_max=PENDING_MAX, learn_realm=True)
    else:
        kind, requester = ObservedCalls[Tag], _ObservedRequester(first_id, observer)
    return kind(
        context,
        requester,
        on_socket,
        frame_max_bytes=FRAME_MAX_BYTES,
        used=used,
        secure=secure,
        connect=connect,
    )
