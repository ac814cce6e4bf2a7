"""Reading and verifying S3 request bodies.

The last bytes of a body are withheld until the whole body is verified, so a corrupt body cannot be stored.
`100 Continue` is sent only when the operation starts to read the body.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from dws.protocol.limits import PAGE_MAX_BYTES
from dws.web.base.transfers.resources import REQUEST_BYTES, Transfers
from dws.web.base.transfers.upload_buffer import UploadBuffer
from dws.web.s3.wire.checksums import BodyCheck
from dws.web.s3.wire.errors import S3Error
from dws.web.s3.wire.xml import XML_MAX_BYTES
from dws.web.server.bodies import BodyLimits, BodyReader
from dws.web.server.exchange import Exchange
from dws.web.server.headers import HttpError

#: Twice the maximum object size, to allow for aws-chunked framing.
_LIMITS: Final = BodyLimits(page_max_bytes=2 * PAGE_MAX_BYTES)
_CODES: Final = {400: "IncompleteBody", 408: "RequestTimeout", 413: "EntityTooLarge"}


class RawBody:
    """An S3 request body as it arrives. Close it at the end of the request."""

    def __init__(self, exchange: Exchange, transfers: Transfers, bucket: str) -> None:
        fields = exchange.headers
        self.has_length = "content-length" in fields or "transfer-encoding" in fields
        self.reader = BodyReader(exchange, int(fields.get("content-length", -1)), _LIMITS)
        self._transfers = transfers
        self._bucket = bucket
        self._buffer: UploadBuffer | None = None

    async def next(self) -> bytes:
        """Return the next few bytes that arrive, or b"" at the end. Raises S3Error."""
        with _as_s3_error():
            return await self.reader.next(REQUEST_BYTES)

    def buffered(self, check: BodyCheck) -> UploadBuffer:
        """Return the buffer for the rest of the body."""
        self._buffer = self._buffer or UploadBuffer(self._transfers, self.reader, self._bucket, check)
        return self._buffer

    def close(self) -> None:
        if self._buffer is not None:
            self._buffer.close()
            self._buffer = None


class Body:
    """A decoded and verified S3 request body, which is read once. Reads raise S3Error or TryAgain."""

    def __init__(self, raw: RawBody, check: BodyCheck) -> None:
        self.check = check
        """The declared size and the digests. The digests are valid only after the whole body was read."""
        self._raw = raw

    async def whole(self, max_bytes: int = XML_MAX_BYTES) -> bytes:
        if self.check.size <= max_bytes:
            with _as_s3_error():
                if (data := await self._raw.buffered(self.check).whole(max_bytes)) is not None:
                    return data
        raise S3Error("MaxMessageLengthExceeded", f"request body too large (limit: {max_bytes:,} bytes)")

    @contextmanager
    def upload(self) -> Iterator[UploadBuffer]:
        """Yield the buffer of an upload's body, and translate its errors into S3 errors."""
        if not self._raw.has_length:
            raise S3Error("MissingContentLength", "the upload requires a Content-Length header")
        with _as_s3_error():
            yield self._raw.buffered(self.check)


@contextmanager
def _as_s3_error() -> Iterator[None]:
    try:
        yield
    except HttpError as error:
        raise S3Error(_CODES[error.status], error.text) from None
