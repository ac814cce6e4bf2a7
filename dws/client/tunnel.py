"""The wire format of the tunnel, which carries a client's requests through a gateway's HTTP port.

The binary messages of a WebSocket form one stream of envelopes in each direction. An envelope holds one
ZeroMQ message and the endpoint of its node. Its sizes come first, so a gateway can reserve memory for it
before reading it.
"""

import struct
from collections import deque
from collections.abc import Iterator
from typing import Final, NamedTuple

from dws.errors import OverBound
from dws.protocol.limits import FRAME_MAX_BYTES, KIB, MIB

PATH: Final = "/_dws/tunnel"
SUBPROTOCOL: Final = "dws.1"
#: The headers of the handshake's response: the cluster's public key, and the caller's name in the audit log.
#: Both are percent-encoded.
PUBLIC_KEY_FIELD: Final = "dws-public-key"
AUTHOR_FIELD: Final = "dws-author"
#: The endpoint that stands for the balancer that the gateway uses. A client learns all others from replies.
GATEWAYS_BALANCER: Final = "tcp://0.0.0.0:1"

#: The size limit of a WebSocket message.
PIECE_MAX_BYTES: Final = 128 * KIB
#: The size limits of an envelope. The largest requests have a chunk, or the metadata of a batch.
REQUEST_MAX_BYTES: Final = 6 * MIB
REPLY_MAX_BYTES: Final = 2 * FRAME_MAX_BYTES
#: The gateway pings this often, so that a client can try another address before its calls time out.
PING_EVERY_S: Final = 1.0

#: The size of the endpoint, whether there is a data frame, and the sizes of both frames.
_HEAD: Final = struct.Struct(">B?II")


class Identity(NamedTuple):
    """What a gateway tells a client whose access key it has verified."""

    cluster_public_key: bytes
    author: str


class Envelope(NamedTuple):
    endpoint: str
    frame: bytes
    data: bytes | memoryview | None = None

    @property
    def size_bytes(self) -> int:
        return _HEAD.size + len(self.endpoint.encode()) + len(self.frame) + len(self.data or b"")

    def pieces(self) -> Iterator[bytes | memoryview]:
        """Yield the WebSocket messages that carry the envelope."""
        endpoint, data = self.endpoint.encode(), self.data or b""
        head = _HEAD.pack(len(endpoint), self.data is not None, len(self.frame), len(data))
        if self.size_bytes <= PIECE_MAX_BYTES:
            yield b"".join((head, endpoint, self.frame, data))
            return
        for part in (memoryview(head + endpoint + self.frame), memoryview(data)):
            for start in range(0, len(part), PIECE_MAX_BYTES):
                yield part[start : start + PIECE_MAX_BYTES]


class EnvelopeReader:
    """Reassembles the envelopes of a stream, however it was divided into pieces."""

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._pieces: deque[bytes | bytearray | memoryview] = deque()
        self._buffered_bytes = 0
        self._head: tuple[int, bool, int, int] | None = None

    def feed(self, piece: bytes | bytearray | memoryview) -> None:
        self._buffered_bytes += len(piece)
        if self._pieces and len(self._pieces[-1]) < KIB:
            # Tiny pieces would take far more memory than their size.
            piece = b"".join((self._pieces.pop(), piece))
        self._pieces.append(piece)

    def next_size_bytes(self) -> int | None:
        """Return the size of the next envelope, or None if it is not known yet. Raises OverBound."""
        if self._head is None:
            if self._buffered_bytes < _HEAD.size:
                return None
            self._head = _HEAD.unpack(self._take(_HEAD.size))
        endpoint_bytes, _, frame_bytes, data_bytes = self._head
        if (size_bytes := _HEAD.size + endpoint_bytes + frame_bytes + data_bytes) > self._max_bytes:
            raise OverBound(f"a message of {size_bytes:,} bytes is too large (limit: {self._max_bytes:,})")
        return size_bytes

    def take(self) -> Envelope | None:
        """Return the next envelope, or None if it is incomplete. Raises OverBound."""
        size_bytes = self.next_size_bytes()
        if self._head is None or size_bytes is None or _HEAD.size + self._buffered_bytes < size_bytes:
            return None
        (endpoint_bytes, has_data, *sizes_bytes), self._head = self._head, None
        endpoint, frame, data = map(self._take, (endpoint_bytes, *sizes_bytes))
        return Envelope(endpoint.decode(errors="ignore"), frame, data if has_data else None)

    def _take(self, size_bytes: int) -> bytes:
        self._buffered_bytes -= size_bytes
        parts = []
        while size_bytes:
            piece = memoryview(self._pieces.popleft())
            if len(piece) > size_bytes:
                self._pieces.appendleft(piece[size_bytes:])
            parts.append(piece[:size_bytes])
            size_bytes -= len(parts[-1])
        return b"".join(parts)
