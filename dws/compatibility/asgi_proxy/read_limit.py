"""Limits how much is read from an upstream at once, so that a slow visitor's data waits in the kernel.

The event loop otherwise reads up to 256 KiB at a time, whatever buffer size aiohttp was given.
"""

import asyncio

import aiohttp


class _LimitedReads(asyncio.BufferedProtocol):
    """A protocol that passes everything on to aiohttp's, and reads at most `max_bytes` at a time."""

    def __init__(self, inner: asyncio.Protocol, max_bytes: int) -> None:
        self.max_bytes = max_bytes
        self._inner = inner
        self._buffer = bytearray()

    def get_buffer(self, sizehint: int) -> bytearray:
        self._buffer = bytearray(self.max_bytes)
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        buffer, self._buffer = self._buffer, bytearray()
        self._inner.data_received(bytes(memoryview(buffer)[:nbytes]))

    def eof_received(self) -> bool | None:
        return self._inner.eof_received()

    def connection_lost(self, exc: Exception | None) -> None:
        self._inner.connection_lost(exc)

    def pause_writing(self) -> None:
        self._inner.pause_writing()

    def resume_writing(self) -> None:
        self._inner.resume_writing()


def limit_reads(response: aiohttp.ClientResponse, max_bytes: int) -> None:
    """Set the size of the reads on a response's connection. With TLS, the event loop has its own buffers."""
    transport = response.connection.transport if response.connection else None
    if transport is None or transport.is_closing() or response.url.scheme != "http":
        return
    protocol = transport.get_protocol()
    if isinstance(protocol, _LimitedReads):
        protocol.max_bytes = max_bytes
    elif isinstance(protocol, asyncio.Protocol):
        transport.set_protocol(_LimitedReads(protocol, max_bytes))
