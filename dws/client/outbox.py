"""The bytes of one attempt to put a batch, as Stage messages.

What lives here: how pages are cut and grouped, what is on the way, what is sent
again. What must not: how much may be on the way (patterns/line.py), where it is
sent, and what a refusal means (upload.py).
"""

from collections import deque
from typing import Any, Protocol

from blake3 import blake3
from msgspec import Struct

from dws.client.spans import SpanOutbox, SpanSource
from dws.limits import BATCH_MAX_PAGES, CHUNK_BYTES
from dws.messages import ANY, StagePart
from patterns.line import Share


class Source(Protocol):
    """Where a page's bytes come from."""

    rereadable: bool
    """Whether `read` may go back: if not, a lost primary ends the put."""

    def read(self, offset: int, length: int) -> bytes:
        """`length` bytes from `offset`, fewer only at the end. Offsets rise unless rereadable.

        One that is a batch by itself, and is staged, may raise BlockingIOError: they have not come yet.
        """


class PutItem(Struct):
    """A page to put. size -1: not known before its end is read; digest empty: not known yet."""

    name: str
    source: Any  # a Source, or a SpanSource
    size: int = -1
    digest: bytes = b""
    condition: int = ANY
    content_type: str = ""
    modified: float = 0.0
    expires: int = 0
    packed_extra: bytes = b""
    has_late_extra: bool = False
    """Of a stream: `packed_extra` is set by the time that its end is read."""


class _Sent(Struct):
    parts: list[StagePart]
    data: bytes


class Outbox:
    """items, less those in `skip`: cut into messages, one after the other, and sent again where needed.

    in_pieces: whether the server takes parts of chunks, which suit a slow line.
    """

    def __init__(
        self, items: list[PutItem], skip: set[int], version: int, attempt: int, in_pieces: bool = True
    ) -> None:
        self.version = version
        self.bytes_done = 0
        self.started = False
        self.is_starved = False
        """Whether there was room for bytes that had not come."""
        self._items = items
        self._wanted = [index for index in range(len(items)) if index not in skip]
        self._in_pieces = in_pieces
        spans = {i: items[i].source for i in self._wanted if isinstance(items[i].source, SpanSource)}
        self.spans = SpanOutbox(spans)
        self._unsent = deque(index for index in self._wanted if index not in spans)
        self._offset = 0
        """Of the first of them, how much was sent."""
        self._again: deque[int] = deque()
        self._sent: dict[int, _Sent] = {}
        self._acknowledged: dict[int, int] = {}  # page → bytes that the server said it has
        self._serial = 0
        self._hashes: dict[int, Any] = {}
        self._sizes: dict[int, int] = {}

    @property
    def all_sent(self) -> bool:
        return not (self._unsent or self._again)

    @property
    def all_acknowledged(self) -> bool:
        return self.all_sent and not self._sent

    @property
    def made(self) -> int:
        """Messages made so far, those sent again not counted."""
        return self._serial

    def described(self) -> list[tuple[int, PutItem, int, bytes]]:
        """(index, item, size, digest) of every page to commit."""
        return [
            (index, self._items[index], self._sizes.get(index, self._items[index].size), self._digest(index))
            for index in self._wanted
        ]

    def _digest(self, index: int) -> bytes:
        if index in self._hashes:
            return bytes(self._hashes[index].digest())
        return self.spans.digests.get(index, self._items[index].digest)

    def next_messages(self, share: Share) -> list[tuple[int, list[StagePart], bytes]]:
        """(serial, parts, data) of Stage messages to send now, which count as under way on the share."""
        messages = []
        self.started = True
        self.is_starved = False
        while not self.all_sent and share.room() > 0:
            if self._again:
                serial = self._again.popleft()
            else:
                try:
                    sent = self._next_message(share.line.piece_bytes if self._in_pieces else CHUNK_BYTES)
                except BlockingIOError:
                    self.is_starved = True
                    break
                if not sent.parts:
                    continue
                self._serial += 1
                serial = self._serial
                self._sent[serial] = sent
            sent = self._sent[serial]
            share.ask(len(sent.data))
            messages.append((serial, sent.parts, sent.data))
        return messages

    def _next_message(self, piece_bytes: int) -> _Sent:
        """The next piece of a page, or several small pages. No parts: the end of a page of unknown size."""
        parts: list[StagePart] = []
        bodies: list[bytes] = []
        room = piece_bytes
        while self._unsent and len(parts) < BATCH_MAX_PAGES:
            index, offset = self._unsent[0], self._offset
            size = self._items[index].size
            left = CHUNK_BYTES - offset % CHUNK_BYTES
            if size >= 0:
                left = min(left, size - offset)
            # The rest of a page may come too early, and the answer tells of a message's last page alone.
            if parts and (parts[-1].offset or offset or left > room):
                break
            data, is_last = self._read(index, offset, min(left, room))
            if is_last:
                self._unsent.popleft()
                self._offset = 0
            else:
                self._offset += len(data)
            if data or not offset:
                parts.append(StagePart(index, offset, len(data)))
                bodies.append(data)
                room -= len(data)
        return _Sent(parts, bodies[0] if len(bodies) == 1 else b"".join(bodies))

    def whole(self) -> bytes:
        """The bytes of every page, in the order of `described`, for one message. Raises OSError."""
        return b"".join(self._read(index, 0, self._items[index].size)[0] for index in self._wanted)

    def _read(self, index: int, offset: int, length: int) -> tuple[bytes, bool]:
        """So much of a page, and whether that is its end. Raises OSError."""
        item = self._items[index]
        if item.size < 0:
            data: bytes = item.source.read(offset, length)
            is_last = len(data) < length
        else:
            is_last = offset + length == item.size
            # A byte more than there should be.
            data = item.source.read(offset, length + is_last)
            if len(data) != length:
                raise OSError(f"{item.name} has changed its size while it was read")
        if not item.digest:
            if not offset:
                self._hashes[index] = blake3()
            self._hashes[index].update(data)
            self._sizes[index] = offset + len(data)
        return data, is_last

    def failed(self, serial: int) -> None:
        """No answer, or not now: the message is sent again, in its turn."""
        if serial in self._sent and serial not in self._again:
            self._again.append(serial)

    def lost(self) -> None:
        """None of what is on the way will be answered."""
        self._again = deque(self._sent)

    def is_lost(self, serial: int, have: int) -> bool:
        """Whether the server has less of the message's last page than it had before."""
        if serial not in self._sent:
            return False
        last = self._sent[serial].parts[-1]
        return have < last.offset and have < self._acknowledged.get(last.page, 0)

    def acknowledged(self, serial: int, have: int) -> bool:
        """The server has this many bytes of the message's last page. False: the message was too early."""
        if serial not in self._sent:
            return True
        sent = self._sent[serial]
        last = sent.parts[-1]
        if have < last.offset + last.length:
            self.failed(serial)
            return False
        del self._sent[serial]
        if serial in self._again:
            self._again.remove(serial)
        self._acknowledged[last.page] = max(self._acknowledged.get(last.page, 0), last.offset + last.length)
        self.bytes_done += len(sent.data)
        return True

    def check(self) -> None:
        """What is to be sent again was sent."""
        assert set(self._again) <= set(self._sent)
        assert len(set(self._again)) == len(self._again)
