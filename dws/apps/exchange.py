"""One request to an app and its answer, between the node's loop and the thread that runs the app.

What lives here: the bytes on their way, both ways, and their bounds. What must not: sockets, and how an
app is called (wsgi.py, asgi.py).

Guarantees
  - Either side holds at most ROOM_BYTES and one part for the other; the side that is ahead waits.
  - Once the visitor is gone all that the app's side calls raises Gone, but for `end` and `fail`.
"""

import threading
from collections import deque
from collections.abc import Callable, Sequence
from time import monotonic
from typing import Final

from dws.limits import KIB
from dws.messages import AppRequest

#: Of a body, or of an answer, that waits for the other side.
ROOM_BYTES: Final = 512 * KIB

#: Name and value of each field, in order; of an answer, in characters that HTTP's headers have (latin-1).
Headers = Sequence[tuple[str, str]]


class Gone(ConnectionError):
    """The visitor has left, or the HTTP process that asked: nobody wants the answer.

    An OSError, which frameworks take for what it is, and ASGI asks for.
    """


class Exchange:
    """request, body: as they came; the body's beginning, all of it unless `request.more`.

    changed: told, in whichever thread, that there is something for the node's loop to do.
    """

    __slots__ = (
        "_body", "_body_bytes", "_body_ended", "_changed", "_gone", "_lock", "_parts", "_parts_bytes",
        "_wake", "broken", "ended", "headers", "is_draining", "moved_at", "request", "status",
    )  # fmt: skip

    def __init__(self, request: AppRequest, body: bytes, changed: "Callable[[Exchange], None]") -> None:
        self.request = request
        self.status = 0
        """Of the answer, once it has begun."""
        self.headers: Headers = ()
        self.ended = False
        """Whether nothing follows the parts that wait."""
        self.broken = ""
        """Why the answer has no end, once it has broken off; the parts that wait are still good."""
        self.is_draining = False
        """Whether the process wants it to end, which a WebSocket never does by itself."""
        self.moved_at = 0.0
        """When bytes last came, were read by the app, or were passed on; 0 if none have."""
        self._changed = changed
        self._lock = threading.Lock()
        self._gone = False
        self._wake: Callable[[], None] | None = None
        self._body: deque[bytes] = deque([body] if body else ())
        self._body_bytes = len(body)
        self._body_ended = not (request.more or request.websocket)
        self._parts: deque[bytes] = deque()
        self._parts_bytes = 0

    def note_progress(self) -> None:
        """Time limits count from now."""
        self.moved_at = monotonic()

    # -- the app's side ---------------------------------------------------------------------------

    @property
    def is_gone(self) -> bool:
        return self._gone

    def receive(self) -> bytes | None:
        """The next part of the body; empty at its end, and None if it has yet to come."""
        with self._lock:
            self._check()
            if not self._body:
                return b"" if self._body_ended else None
            part = self._body.popleft()
            was_full = self._body_bytes >= ROOM_BYTES
            self._body_bytes -= len(part)
        self.note_progress()
        if was_full:
            self._changed(self)
        return part

    def start(self, status: int, headers: Headers) -> None:
        """Begin the answer. It goes out with the first part, or with `flush`."""
        self._check()
        self.headers = headers
        self.status = status

    def send(self, part: bytes) -> bool:
        """A part of the answer; whether there is room for more. It is taken in any case."""
        with self._lock:
            self._check()
            self._parts.append(part)
            self._parts_bytes += len(part)
            has_room = self._parts_bytes < ROOM_BYTES
        self._changed(self)
        return has_room

    def flush(self) -> None:
        """Have the head sent though there is no part yet."""
        self._changed(self)

    def end(self) -> None:
        """The answer is complete."""
        self.ended = True
        self._changed(self)

    def fail(self, reason: str) -> None:
        """Break off an answer that has begun, so that the client does not take the part for the whole."""
        self.broken = reason
        self._changed(self)

    def answer(self, status: int, headers: Headers, body: bytes) -> None:
        """All of the answer at once: the cheapest way."""
        self._check()
        self.headers = headers
        if body:
            self._parts.append(body)
            self._parts_bytes = len(body)
        self.ended = True
        self.status = status
        self._changed(self)

    def has_room(self) -> bool:
        """Whether more of the answer may be sent now."""
        self._check()
        return self._parts_bytes < ROOM_BYTES

    def watch(self, wake: Callable[[], None]) -> None:
        """From now on have `wake` called, in the loop's thread, whenever there may be more of the body, room
        for more of the answer, or no client waits for it. Look before you wait, and after."""
        self._wake = wake

    def _check(self) -> None:
        if self._gone:
            raise Gone("nobody waits for this answer any more")

    # -- the loop's side --------------------------------------------------------------------------

    def feed(self, part: bytes, more: bool) -> None:
        """More of the body; `more` still follows."""
        with self._lock:
            if part:
                self._body.append(part)
                self._body_bytes += len(part)
            self._body_ended = not more
        self.note_progress()
        self._woken()

    @property
    def wants_body(self) -> bool:
        return self._body_bytes < ROOM_BYTES

    @property
    def has_parts(self) -> bool:
        return bool(self._parts)

    def take(self, most_bytes: int) -> tuple[bytes, bool]:
        """What waits of the answer, a part of any size at least; whether more follows."""
        with self._lock:
            parts: list[bytes] = []
            taken_bytes = 0
            while self._parts and (not parts or taken_bytes + len(self._parts[0]) <= most_bytes):
                parts.append(self._parts.popleft())
                taken_bytes += len(parts[-1])
            was_full = self._parts_bytes >= ROOM_BYTES
            self._parts_bytes -= taken_bytes
            more = bool(self._parts) or not self.ended
        self.note_progress()
        if was_full:
            self._woken()
        return parts[0] if len(parts) == 1 else b"".join(parts), more

    def drain(self) -> None:
        self.is_draining = True
        self._woken()

    def leave(self) -> None:
        """Nobody waits for the answer any more."""
        with self._lock:
            self._gone = True
            self._parts.clear()
            self._body.clear()
        self._woken()

    def _woken(self) -> None:
        if self._wake is not None:
            self._wake()
