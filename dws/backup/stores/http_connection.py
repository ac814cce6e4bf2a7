"""A blocking HTTP/1.1 connection for GET and HEAD. It leaves headers and bodies exactly as they were sent."""

import socket
from collections import deque
from http import HTTPStatus
from typing import Final

from botocore.parsers import ResponseParserError
from httptools import HttpParserError, HttpParserUpgrade, HttpResponseParser

from dws.protocol.limits import KIB

_BUFFER_BYTES: Final = 256 * KIB
_HEAD_MAX_BYTES: Final = 256 * KIB


class HttpConnection:
    """A connection and its latest response. Methods raise OSError, or ResponseParserError for invalid HTTP.

    The methods whose names start with `on_` are the parser's callbacks.
    """

    def __init__(self, stream: socket.socket, origin: str) -> None:
        self.origin = origin
        self.status = 0
        self.headers: dict[str, str] = {}
        """Names are in lower case, and repeated values are joined by commas."""
        self._stream = stream
        self._buffer = memoryview(bytearray(_BUFFER_BYTES))
        self._parser = HttpResponseParser(self)
        self._pieces: deque[bytes] = deque()
        self._is_complete = self._stays_open = False

    @property
    def is_reusable(self) -> bool:
        return self._is_complete and self._stays_open

    def request(self, head: bytes) -> None:
        """Send a request, and wait for the status and the headers of its response."""
        self.status, self.headers, self._is_complete = 0, {}, False
        self._pieces.clear()
        self._stream.sendall(head)
        received_bytes = 0
        while not self.status:
            if received_bytes > _HEAD_MAX_BYTES:
                raise ResponseParserError(f"the response has over {_HEAD_MAX_BYTES:,} bytes of headers")
            received_bytes += self._receive()
        if head.startswith(b"HEAD "):
            # The parser cannot be told that this response has no body.
            self._parser, self._is_complete = HttpResponseParser(self), True

    def read_piece(self) -> bytes:
        """Return the next bytes of the body, or none at its end."""
        while not self._pieces and not self._is_complete:
            self._receive()
        return self._pieces.popleft() if self._pieces else b""

    def close(self) -> None:
        self._stays_open = False
        self._stream.close()
        # The parser refers back to this object, so the buffer would otherwise wait for the garbage collector.
        self._buffer = memoryview(b"")

    def on_header(self, raw_name: bytes, raw_value: bytes) -> None:
        name, value = raw_name.decode("latin-1").lower(), raw_value.rstrip().decode("latin-1")
        self.headers[name] = f"{self.headers[name]},{value}" if name in self.headers else value

    def on_headers_complete(self) -> None:
        if (status := self._parser.get_status_code()) < HTTPStatus.OK:
            self.headers = {}
        else:
            self.status, self._stays_open = status, self._parser.should_keep_alive()

    def on_body(self, piece: bytes) -> None:
        if piece:
            self._pieces.append(piece)

    def on_message_complete(self) -> None:
        self._is_complete = bool(self.status)

    def _receive(self) -> int:
        if size := self._stream.recv_into(self._buffer):
            try:
                self._parser.feed_data(self._buffer[:size])
            except (HttpParserError, HttpParserUpgrade) as error:
                raise ResponseParserError(f"invalid HTTP: {error}") from error
        elif self.status and self.headers.keys().isdisjoint(("content-length", "transfer-encoding")):
            self._is_complete, self._stays_open = True, False
        else:
            raise ConnectionError("the connection was closed before the end of the response")
        return size
