"""The gateway's end of a tunnel's WebSocket, with backpressure in both directions."""

import asyncio
from typing import Final

from websockets.frames import CloseCode, Frame, Opcode
from websockets.protocol import Protocol, Side, State

from dws.client.tunnel import PIECE_MAX_BYTES, REQUEST_MAX_BYTES, Envelope, EnvelopeReader
from dws.errors import BadRequest
from dws.primitives.minimum_rate import PAUSE_MAX_S
from dws.web.server.exchange import Exchange, Stream
from dws.web.server.writer import ClientGone

#: The input and the output that a connection buffers besides the envelopes, which are counted separately.
BUFFERS_BYTES: Final = 4 * PIECE_MAX_BYTES
_REASON_MAX_BYTES: Final = 123


class EnvelopeSocket:
    """One task may receive while another sends. Both get ClientGone once the connection has ended."""

    def __init__(self, request: Exchange, stream: Stream) -> None:
        self._request, self._stream = request, stream
        self._protocol = Protocol(Side.SERVER, max_size=PIECE_MAX_BYTES)
        self._reader = EnvelopeReader(REQUEST_MAX_BYTES)

    async def next_size_bytes(self) -> int:
        """Wait for the start of an envelope, and return its size. Raises DwsError for invalid input."""
        while (size_bytes := self._reader.next_size_bytes()) is None:
            await self._read()
        return size_bytes

    async def receive(self) -> Envelope:
        while (envelope := self._reader.take()) is None:
            await self._read()
        return envelope

    async def send(self, envelope: Envelope) -> None:
        for piece in envelope.pieces():
            await self._request.connection.writer.wait_writable()
            if not self._is_open:
                raise ClientGone
            self._protocol.send_binary(piece)
            self._flush()

    def ping(self) -> None:
        if self._is_open:
            self._protocol.send_ping(b"")
            self._flush()

    def close(self, code: CloseCode, reason: str) -> None:
        if self._is_open:
            self._protocol.fail(code, reason.encode()[:_REASON_MAX_BYTES].decode(errors="ignore"))
            self._flush()
        self._stream.end()

    @property
    def _is_open(self) -> bool:
        return self._protocol.state is State.OPEN and not self._request.is_answered

    async def _read(self) -> None:
        if not self._is_open:
            raise ClientGone
        try:
            # Even an idle client answers the pings.
            async with asyncio.timeout(PAUSE_MAX_S):
                while not self._request.is_readable:
                    await self._request.wait_for_body(PIECE_MAX_BYTES)
            self._protocol.receive_data(await anext(self._request))
        except (TimeoutError, StopAsyncIteration):
            raise ClientGone from None
        for frame in self._protocol.events_received():
            assert isinstance(frame, Frame)
            if frame.opcode is Opcode.TEXT:
                raise BadRequest("the tunnel carries only binary messages")
            if frame.opcode in (Opcode.BINARY, Opcode.CONT):
                self._reader.feed(frame.data)
        if self._flush():
            # Otherwise a client that sends pings and reads nothing would fill the memory with pongs.
            await self._request.connection.writer.drained()

    def _flush(self) -> bool:
        """Queue the protocol's output on the connection, and return True if there was any."""
        if data := b"".join(self._protocol.data_to_send()):
            self._request.connection.write(data)
        return bool(data)
