"""Buffers for one request and its response, shared by an app worker's socket loop and the app's thread.

The bodies of slow visitors overflow into temporary files, so that no thread of a WSGI app waits for them.

Guarantees
  - Each direction buffers at most its limit plus one part. The faster side waits.
  - After the client disconnects, the app's I/O calls raise ClientDisconnected, except `end` and `fail`.
"""

import logging
import os
import tempfile
import threading
from collections import deque
from collections.abc import Callable, Sequence
from time import monotonic
from typing import Final

from msgspec import Struct

from dws.protocol.limits import KIB, MIB
from dws.protocol.messages import AppRequest
from dws.runtime.temporary_space import temporary_directory, usable_bytes

#: The default buffer limit for a request body, and for a response. When it is reached, the faster side waits.
ROOM_BYTES: Final = 512 * KIB

#: Header names and values, in order. Response headers contain only latin-1 characters.
Headers = Sequence[tuple[str, str]]

_log = logging.getLogger("dws.app")

_TOTAL_MAX_BYTES: Final = 2048 * MIB
#: An app may produce an endless response, which must not take all of the space.
_FILE_MAX_BYTES: Final = 128 * MIB


class ClientDisconnected(ConnectionError):
    """The HTTP client, or the gateway or web server that forwarded its request, has disconnected. This is an
    OSError because ASGI requires one, and frameworks recognize it as a disconnect."""


class AppExchange:
    """The buffers of one HTTP request to a hosted app, and of its response.

    `body` is the whole request body, or its first part if `request.more` is set. The callback `changed` is
    called, from any thread, when the worker's socket loop has data to forward or may accept more.
    """

    __slots__ = (
        "_body", "_body_bytes", "_body_ended", "_body_room_bytes", "_changed", "_lock", "_parts",
        "_parts_bytes", "_wake", "broken", "ended", "headers", "is_draining", "is_gone", "moved_at",
        "request", "room_bytes", "status",
    )  # fmt: skip

    def __init__(
        self, request: AppRequest, body: bytes, changed: "Callable[[AppExchange], None]",
        room_bytes: int = ROOM_BYTES,
    ) -> None:  # fmt: skip
        self.room_bytes = room_bytes
        """The buffer limit for the response."""
        self._body_room_bytes = room_bytes
        self.request = request
        self.status = 0
        """The response status, or 0 until the response starts."""
        self.headers: Headers = ()
        self.ended = False
        """True once the app has produced its whole response, even if some of it is still buffered."""
        self.broken = ""
        """Why the app aborted its response, or "" if it did not. Data buffered earlier is still sent."""
        self.is_draining = False
        """True if this stream should close, usually because its app worker is being taken out of service."""
        self.moved_at = 0.0
        """The monotonic time at which request or response data was last transferred, or 0 if never."""
        self._changed = changed
        self._lock = threading.Lock()
        self.is_gone = False
        self._wake: Callable[[], None] | None = None
        self._body: deque[bytes] = deque([body] if body else ())
        self._body_bytes = len(body)
        self._body_ended = not (request.more or request.websocket)
        self._parts: deque[bytes] = deque()
        self._parts_bytes = 0

    def note_progress(self) -> None:
        """Record that request or response data was transferred, which restarts the request's timeout."""
        self.moved_at = monotonic()

    # -- the app's side ---------------------------------------------------------------------------

    def receive(self) -> bytes | None:
        """Return the next part of the request body, b"" at its end, or None if it has not arrived yet."""
        with self._lock:
            self._check()
            if not self._body:
                return b"" if self._body_ended else None
            part = self._body.popleft()
            was_full = self._body_bytes >= self._body_room_bytes
            self._body_bytes -= len(part)
        self.note_progress()
        if was_full:
            self._changed(self)
        return part

    def start(self, status: int, headers: Headers) -> None:
        """Start the response. The headers are sent with the first body part, or by `flush`."""
        self._check()
        self.headers = headers
        self.status = status

    def send(self, part: bytes) -> bool:
        """Queue a response part, even if the buffer is full. Return True if there is space for more."""
        with self._lock:
            self._check()
            self._parts.append(part)
            self._parts_bytes += len(part)
            has_room = self._parts_bytes < self.room_bytes
        self._changed(self)
        return has_room

    def flush(self) -> None:
        """Send the response headers without waiting for a body part."""
        self._changed(self)

    def end(self) -> None:
        self.ended = True
        self._changed(self)

    def fail(self, reason: str) -> None:
        """Abort a response that has started, so that the client does not mistake it for a complete one."""
        self.broken = reason
        self._changed(self)

    def respond(self, status: int, headers: Headers, body: bytes) -> None:
        """Send the status, headers and whole body in one call, which is faster than streaming them."""
        self._check()
        self.headers = headers
        if body:
            self._parts.append(body)
            self._parts_bytes = len(body)
        self.ended = True
        self.status = status
        self._changed(self)

    def has_room(self) -> bool:
        self._check()
        return self._parts_bytes < self.room_bytes

    def watch(self, wake: Callable[[], None]) -> None:
        """Have the worker's network thread call `wake` when request data arrives, response buffer space frees
        up or the client disconnects. Earlier events are not repeated: check before and after each wait."""
        self._wake = wake

    def _check(self) -> None:
        if self.is_gone:
            raise ClientDisconnected("the client has disconnected")

    # -- the loop's side --------------------------------------------------------------------------

    def feed(self, part: bytes, more: bool) -> None:
        """Add a part of the request body. `more` is True if further parts follow."""
        with self._lock:
            if part:
                self._body.append(part)
                self._body_bytes += len(part)
            self._body_ended = not more
        self.note_progress()
        self._notify()

    @property
    def wants_body(self) -> bool:
        return self._body_bytes < self._body_room_bytes

    @property
    def lacks_body(self) -> bool:
        """True if the app has read all that has arrived of an unfinished upload."""
        return self.request.more and not (self._body or self._body_ended)

    def set_room(self, room_bytes: int) -> None:
        """Change the buffer limit for the response."""
        has_grown, self.room_bytes = room_bytes > self.room_bytes, room_bytes
        if has_grown:
            self._notify()

    @property
    def has_parts(self) -> bool:
        return bool(self._parts)

    def take(self, max_bytes: int, *, splits: bool = False) -> tuple[bytes, bool]:
        """Return up to `max_bytes` of buffered response data, and whether more follows.

        Without `splits`, a single larger part is returned whole.
        """
        with self._lock:
            if splits and self._parts and len(first := self._parts[0]) > max_bytes:
                self._parts[0] = first[max_bytes:]
                self._parts.appendleft(first[:max_bytes])
            parts: list[bytes] = []
            taken_bytes = 0
            while self._parts and (not parts or taken_bytes + len(self._parts[0]) <= max_bytes):
                parts.append(self._parts.popleft())
                taken_bytes += len(parts[-1])
            was_full = self._parts_bytes >= self.room_bytes
            self._parts_bytes -= taken_bytes
            more = bool(self._parts) or not self.ended
        self.note_progress()
        if was_full:
            self._notify()
        return parts[0] if len(parts) == 1 else b"".join(parts), more

    def drain(self) -> None:
        self.is_draining = True
        self._notify()

    def leave(self) -> None:
        """Mark the client as disconnected, and drop all buffered data."""
        with self._lock:
            self.is_gone = True
            self._parts.clear()
            self._body.clear()
        self._notify()

    def _notify(self) -> None:
        if self._wake is not None:
            self._wake()


class OverflowSpace(Struct):
    """The directory of a worker's temporary files, and the bytes that they may still take."""

    directory: str
    free_bytes: int


def temporary_space() -> OverflowSpace:
    """Return the space for this worker's files, which is none on a read-only system."""
    directory = temporary_directory()
    free_bytes = usable_bytes(directory) if os.access(directory, os.W_OK) else 0
    return OverflowSpace(str(directory), min(free_bytes, _TOTAL_MAX_BYTES))


class Overflow:
    """A queue of bytes in a file without a name. Bytes that the disk refuses stay in memory."""

    def __init__(self, space: OverflowSpace) -> None:
        self._space = space
        self._descriptor: int | None = None
        self._start = self._end = 0
        self._unwritten = b""
        self._has_failed = False

    def __len__(self) -> int:
        return self._end - self._start + len(self._unwritten)

    @property
    def has_room(self) -> bool:
        """False if the caller should stop adding bytes. Those that are already under way still fit."""
        return not self._has_failed and self._end < _FILE_MAX_BYTES and self._space.free_bytes > 0

    def add(self, part: bytes) -> None:
        try:
            while part and not self._has_failed:
                written_bytes = os.pwrite(self._open(), part, self._end)
                self._end += written_bytes
                self._space.free_bytes -= written_bytes
                part = part[written_bytes:]
        except OSError as error:
            self._has_failed = True
            _log.warning("cannot buffer a slow visitor's data in %s: %s", self._space.directory, error)
        self._unwritten += part

    def take(self, max_bytes: int) -> bytes:
        """Remove and return the oldest bytes."""
        if self._start == self._end:
            part, self._unwritten = self._unwritten[:max_bytes], self._unwritten[max_bytes:]
            return part
        part = os.pread(self._open(), max_bytes, self._start)
        self._start += len(part)
        if self._start == self._end:
            self.close()
        return part

    def close(self) -> None:
        """Delete the file, and give its space back."""
        if self._descriptor is not None:
            os.close(self._descriptor)
        self._space.free_bytes += self._end
        self._descriptor, self._start, self._end = None, 0, 0

    def _open(self) -> int:
        if self._descriptor is None:
            with tempfile.TemporaryFile(buffering=0, dir=self._space.directory) as file:
                self._descriptor = os.dup(file.fileno())
        return self._descriptor
