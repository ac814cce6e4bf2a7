"""Reading and verifying S3 request bodies within memory and time limits.

The last bytes of a body are withheld until the whole body is verified, so a corrupt body cannot be stored.
`100 Continue` is sent only when the operation starts to read the body.
"""

import asyncio
from collections.abc import AsyncIterator
from typing import Final

from dws.httpd.bodies import BodyLimits, BodyReader
from dws.httpd.budget import Claim, SharedBudget
from dws.httpd.exchange import Exchange
from dws.httpd.headers import HttpError
from dws.protocol.limits import CHUNK_BYTES, KIB, MIB, PAGE_MAX_BYTES
from dws.s3.wire.checksums import BodyCheck
from dws.s3.wire.errors import S3Error
from dws.s3.wire.xml import XML_MAX_BYTES
from dws.sdk.inputs.sources import SizedStream

#: Twice the maximum object size, to allow for aws-chunked framing.
_LIMITS: Final = BodyLimits(page_max_bytes=2 * PAGE_MAX_BYTES)
#: Blocks of at least this size are hashed in a thread, which uses another core and blocks no other request.
_THREAD_BYTES: Final = 256 * KIB
_BUSY: Final = "too many concurrent uploads on this S3 gateway; retry later"
_CODES: Final = {
    400: "IncompleteBody",
    408: "RequestTimeout",
    413: "EntityTooLarge",
    503: "ServiceUnavailable",
}


class UploadLimits:
    """The concurrency and memory limits that all S3 request bodies in a process share.

    At most `streams` large bodies (over CHUNK_BYTES) are streamed at once, and others wait up to `wait_s`.
    Bodies that are buffered in memory may use `collected_bytes` in total.
    """

    def __init__(self, streams: int = 32, wait_s: float = 20.0, collected_bytes: int = 128 * MIB) -> None:
        self.streams = SharedBudget(streams, _BUSY)
        self.wait_s = wait_s
        self.collected = SharedBudget(collected_bytes, _BUSY)
        self.readers: set[BodyReader] = set()

    def ending(self) -> None:
        """Interrupt all body reads at shutdown. The clients get a 503 response and can retry."""
        for reader in self.readers:
            reader.interrupt(HttpError(503, "the S3 gateway is shutting down"))


class RawBody:
    """An S3 request body as it arrives, and its share of the limits. Close it at the end of the request.

    Reads raise S3Error, or TryAgain if the gateway is overloaded.
    """

    def __init__(self, exchange: Exchange, limits: UploadLimits, bucket: str) -> None:
        fields = exchange.headers
        self.has_length = "content-length" in fields or "transfer-encoding" in fields
        self._limits = limits
        self._reader = BodyReader(exchange, int(fields.get("content-length", -1)), _LIMITS)
        self._collected = Claim(limits.collected, 0, bucket)
        self._slot = Claim(limits.streams, 0, bucket)
        self._has_slot = False
        limits.readers.add(self._reader)

    @property
    def is_complete(self) -> bool:
        return self._reader.is_complete

    async def next(self) -> bytes:
        """Return the next bytes that arrive, or b"" at the end."""
        return b"".join(await self._up_to(self._reader.received))

    async def block(self) -> list[bytes]:
        """Return the bytes up to about the next multiple of CHUNK_BYTES, in the pieces that arrived."""
        return await self._up_to((self._reader.received // CHUNK_BYTES + 1) * CHUNK_BYTES - 1)

    async def start_streaming(self) -> None:
        """Wait for one of the slots for large bodies. Further reads then count towards no memory limit."""
        await self._slot.wait_for_one(self._limits.wait_s)
        self._has_slot = True

    def close(self) -> None:
        self._limits.readers.remove(self._reader)
        self._collected.release()
        self._slot.release()

    async def _up_to(self, size_bytes: int) -> list[bytes]:
        try:
            await self._reader.wait_for_slot()
            return await self._reader.up_to(size_bytes, self._count)
        except HttpError as error:
            raise S3Error(_CODES[error.status], error.text) from None

    def _count(self, size_bytes: int) -> None:
        if not self._has_slot:
            self._collected.add(size_bytes)


class Body:
    """A decoded and verified S3 request body, which is read once. Reads raise the errors of RawBody."""

    def __init__(self, raw: RawBody, check: BodyCheck) -> None:
        self.check = check
        """The declared size and the digests. The digests are valid only after the whole body was read."""
        self._raw = raw
        self._has_ended = False

    async def whole(self, max_bytes: int = XML_MAX_BYTES) -> bytes:
        if self.check.size > max_bytes or len(data := await self._collect(max_bytes)) > max_bytes:
            raise S3Error("MaxMessageLengthExceeded", f"request body too large (limit: {max_bytes:,} bytes)")
        return data

    async def source(self) -> bytes | SizedStream:
        """Return the request body for a write to the cluster: as bytes up to CHUNK_BYTES, else as a stream.
        Bytes can be batched with other writes, and resent if a web server fails."""
        if not self._raw.has_length:
            raise S3Error("MissingContentLength", "the upload requires a Content-Length header")
        first = await self._collect(CHUNK_BYTES) if self.check.size <= CHUNK_BYTES else b""
        if self._has_ended and len(first) <= CHUNK_BYTES:
            return first
        await self._raw.start_streaming()
        return SizedStream(self._stream(first), self.check.size)

    async def _collect(self, size_bytes: int) -> bytes:
        pieces = []
        while not self._has_ended and self.check.decoded_bytes <= size_bytes:
            pieces += await self._block()
        return b"".join(pieces)

    async def _stream(self, first: bytes) -> AsyncIterator[bytes]:
        yield first
        while not self._has_ended:
            block = await self._block()
            # A put may stop reading at the declared size, so verify the body before the last block.
            while self.check.decoded_bytes == self.check.size and not self._raw.is_complete:
                await self._block()
            # The put joins the pieces into messages, so joining them here would copy them twice.
            for piece in block:
                yield piece

    async def _block(self) -> list[bytes]:
        """Read and decode about CHUNK_BYTES of the body. The last block is returned only if the body is
        valid."""
        # A form's decoder may hold the whole file already, and returns it from the next call.
        pieces = await self._raw.block() or [b""]
        is_small = sum(map(len, pieces)) < _THREAD_BYTES
        block = self._decode(pieces) if is_small else await asyncio.to_thread(self._decode, pieces)
        if self._raw.is_complete:
            self.check.end()
            self._has_ended = True
        return block

    def _decode(self, pieces: list[bytes]) -> list[bytes]:
        return [self.check.feed(piece) for piece in pieces]
