"""The download of one version from an import's source."""

import hashlib
import re
from collections.abc import Callable, Mapping
from http import HTTPStatus
from typing import Final, Self

from dws.backup.stores.http_connection import HttpConnection
from dws.backup.stores.interface import StoreError
from dws.backup.stores.s3_reader import Request, S3Reader
from dws.errors import DwsError, IntegrityError
from dws.importing.source_documents import Details, SourceVersion, Unreadable, bare_etag, uses_kms

CHANGED: Final = "it changed in the source during the import; run the import again"
_MD5: Final = re.compile(r"[0-9a-fA-F]{32}")
#: Each break that follows some progress starts the retries anew, so their total needs a limit of its own.
_REQUESTS_MAX: Final = 1000


def check_unchanged(version: SourceVersion, headers: Mapping[str, str], offset: int = 0) -> None:
    """Raise Unreadable unless a response describes the listed version."""
    if version.etag and bare_etag(headers.get("etag", version.etag)) != version.etag:
        raise Unreadable(CHANGED)
    expected_bytes = version.size_bytes - offset
    if (size_bytes := int(headers.get("content-length", expected_bytes))) != expected_bytes:
        raise Unreadable(f"the source offers {size_bytes:,} bytes of it instead of {expected_bytes:,}")


def as_sent(version: SourceVersion, headers: Mapping[str, str]) -> SourceVersion:
    """Return a version with the ETag of a response, which some stores do not use in their listings."""
    etag = bare_etag(headers.get("etag", ""))
    return version if etag in ("", version.etag) else version._replace(etag=etag)


class SourceContent:
    """A version's bytes, for one thread. After a broken connection, the download continues where it was.

    `describe` checks the first headers and returns `details`. `explain` returns a failed request's error.
    `on_close` gets the number of downloaded bytes, and whether they were all.
    """

    def __init__(
        self,
        reader: S3Reader,
        request: Request,
        version: SourceVersion,
        *,
        describe: Callable[[dict[str, str]], Details],
        explain: Callable[[DwsError], DwsError],
        on_close: Callable[[int, bool], None],
    ) -> None:
        self._reader, self._request, self._version = reader, request, version
        self._explain, self._on_close = explain, on_close
        self._connection: HttpConnection | None = None
        self._requests = self._received_bytes = 0
        self._unread = b""
        try:
            headers = reader.retry("read it", request.operation, self._connect).headers
        except (StoreError, IntegrityError) as error:
            raise explain(error) from error
        try:
            self.details = describe(headers)
        except BaseException:
            self._release()
            raise
        version = self._version = as_sent(version, headers)
        # With a key from a KMS, the ETag only looks like an MD5.
        has_md5 = _MD5.fullmatch(version.etag) and not uses_kms(headers)
        self._md5 = hashlib.md5(usedforsecurity=False) if has_md5 else None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._release()
        self._on_close(self._received_bytes, self._received_bytes == self._version.size_bytes)

    def read(self, size: int = -1) -> bytes:
        """Return `size` bytes, or all the rest. The last byte is returned only if the content is intact."""
        left_bytes = self._version.size_bytes - self._received_bytes + len(self._unread)
        wanted_bytes = left_bytes if size < 0 else min(size, left_bytes)
        pieces = []
        while wanted_bytes:
            piece = self._unread or self._next_piece()
            pieces.append(piece[:wanted_bytes])
            self._unread = piece[wanted_bytes:]
            wanted_bytes -= len(pieces[-1])
        return b"".join(pieces)

    def _next_piece(self) -> bytes:
        try:
            piece = self._reader.retry("read it", self._request.operation, self._receive)
        except (StoreError, IntegrityError) as error:
            raise self._explain(error) from error
        self._received_bytes += len(piece)
        if self._received_bytes > self._version.size_bytes:
            raise Unreadable(f"the source sent more than its {self._version.size_bytes:,} bytes")
        if self._md5:
            self._md5.update(piece)
            is_last = self._received_bytes == self._version.size_bytes
            if is_last and self._md5.hexdigest() != self._version.etag.lower():
                raise Unreadable(
                    "its content does not match its ETag: it is damaged in the source or on the way"
                )
        return piece

    def _receive(self) -> bytes:
        try:
            if not (piece := (self._connection or self._connect()).read_piece()):
                raise ConnectionError("the response ended before the end of the object")
        except BaseException:
            self._release()
            raise
        return piece

    def _connect(self) -> HttpConnection:
        request, offset = self._request, self._received_bytes
        if offset:
            request = request._replace(headers={**request.headers, "range": f"bytes={offset}-"})
        if self._requests >= _REQUESTS_MAX:
            raise Unreadable(f"its download broke off {_REQUESTS_MAX:,} times; check the network")
        connection = self._connection = self._reader.send(request)
        self._requests += 1
        try:
            is_partial = connection.status == HTTPStatus.PARTIAL_CONTENT
            sent_range = connection.headers.get("content-range", "") if is_partial else "bytes 0-"
            if not sent_range.startswith(f"bytes {offset}-"):
                raise Unreadable(
                    "its download broke off, and the source cannot resume it; run the import again"
                )
            if self._requests > 1:
                check_unchanged(self._version, connection.headers, offset)
        except Unreadable:
            self._release()
            raise
        return connection

    def _release(self) -> None:
        if self._connection:
            self._reader.release(self._connection)
            self._connection = None
