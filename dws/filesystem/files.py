"""The open files of the fsspec file system.

A readable file can be pickled and can use fsspec's block cache. Neither ever makes it return data of another
version. A writable file supports compression, appending and transactions. As with `PageWriter`, it is stored
whole or not at all, and closing it raises if it cannot be stored.
"""

import errno
import io
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import IO, TYPE_CHECKING, Any, Final, Self, SupportsIndex

from fsspec.caching import MMapCache
from fsspec.compression import compr
from fsspec.transaction import Transaction

from dws.access.guard_files import stage_of
from dws.apps.cluster import shared_client
from dws.client.download import Page
from dws.client.results import PutResult
from dws.filesystem.os_errors import os_error
from dws.protocol.limits import CHUNK_BYTES
from dws.protocol.messages import Record
from dws.sdk.client import calls_of
from dws.sdk.page_files import OpenPage, PageWriter, RawPage
from patterns.pieces import Chunk

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

#: The arguments of `shared_client`.
_Settings = tuple[str | None, str | None, str | None, float, float, str | None]
_ZIP_SIGNATURE: Final = b"PK\x03\x04"


def stale_cache_error(name: str, reason: str) -> OSError:
    return os_error(errno.ESTALE, name, f"{reason}; call clear_cache() on the caching file system")


class _CacheableRawPage(RawPage):
    """An unbuffered page that keeps its chunks in a block cache, once it is given one.

    The cache's own fetch method is not used, because it would read each block from the newest version.
    """

    cache: MMapCache | None = None

    def use_cache(self, cache: MMapCache) -> None:
        # fsspec keeps old blocks when a file changes, so a second file records which content they hold.
        digest = self.page.digest.hex()
        with open(f"{cache.location}.dws-digest", "a+", encoding="ascii") as marker:
            if marker.tell() == 0:
                marker.write(digest)
            marker.seek(0)
            if marker.read(len(digest)) != digest:
                self.close()
                raise stale_cache_error(self.page.name, "the block cache holds another version of the file")
        self.cache = cache
        for offset, chunk in self._chunks.items():
            self._keep(offset, chunk)

    def _fetch(self, offset: int, wanted_end: int) -> Chunk:
        if self.cache is not None and offset // CHUNK_BYTES in self.cache.blocks:
            return bytes(self.cache.cache[offset : offset + CHUNK_BYTES])
        chunk = super()._fetch(offset, wanted_end)
        self._keep(offset, chunk)
        return chunk

    def _keep(self, offset: int, chunk: Chunk) -> None:
        if self.cache is not None:
            self.cache.cache[offset : offset + len(chunk)] = chunk
            self.cache.blocks.add(offset // CHUNK_BYTES)


class PageFile(OpenPage):
    """An open page of the file system. A pickled copy has the same version and position.

    The copy contacts the cluster only when it is read, because an error while a task is unpickled makes a
    process pool hang.
    """

    _raw_type = _CacheableRawPage
    _raw: _CacheableRawPage
    blocksize = CHUNK_BYTES

    def __init__(self, settings: _Settings, page: str | Page, version: int = 0) -> None:
        client = shared_client(*settings)
        super().__init__(lambda: calls_of(client), page, version)
        self._settings, self._version = settings, version

    def __reduce_ex__(self, _protocol: SupportsIndex) -> tuple[Callable[..., Self], tuple[object, ...], int]:
        return type(self), (self._settings, self.page, self._version), self.tell()

    def __setstate__(self, position: int) -> None:
        self.seek(position)

    def __dask_tokenize__(self) -> tuple[str, bytes, int]:
        """Identify the file for dask, regardless of the servers that it is read from."""
        return self.page.name, self.page.digest, self.tell()

    # fsspec's block cache uses the remaining members.

    @property
    def path(self) -> str:
        return self.page.name

    @property
    def cache(self) -> MMapCache | None:
        return self._raw.cache

    @cache.setter
    def cache(self, cache: MMapCache) -> None:
        self._raw.use_cache(cache)

    @property
    def closed(self) -> bool:
        return self._raw.closed

    @closed.setter
    def closed(self, is_closed: bool) -> None:
        if is_closed:
            self._raw.close()

    def _fetch_range(self, start: int, end: int) -> bytes:
        position = self.tell()
        try:
            self.seek(start)
            return self.read(end - start)
        finally:
            self.seek(position)


def kept_metadata(record: Record) -> dict[str, object]:
    """Return the write options that keep a page's metadata, except for S3's checksums of the old content."""
    pairs = record.extra.items()
    extra = {key: value for key, value in pairs if key != "etag" and not key.startswith("x-amz-checksum-")}
    return {"content_type": record.content_type, "extra": extra, "copies": record.copies or None}


class FileWriter(PageWriter):
    """A binary file that starts with a copy of `content`. `options` are those of `Client.open`.

    Without `autocommit`, the file keeps its data after `close`, until a transaction commits or discards it.
    """

    _is_finished = False

    def __init__(
        self, put: Callable[..., PutResult], name: str, autocommit: bool, content: IO[bytes] | None = None, /,
        **options: Any,
    ) -> None:  # fmt: skip
        super().__init__(put, name, **options)
        self.path = name
        self._plain_put, self._options, self._autocommit = put, options, autocommit
        self._wrapper: IO[Any] | None = None
        self._predecessor: FileWriter | None = None
        if content is not None:
            with self.discarded_on_error():
                self._copy(content)

    def _copy(self, content: IO[bytes]) -> None:
        content.seek(0)
        if content.read(len(_ZIP_SIGNATURE)) == _ZIP_SIGNATURE:
            # fsspec would add a second archive, and readers would see only that one.
            raise ValueError(f"cannot append to the ZIP archive {self.path}; use gzip or another compression")
        content.seek(0)
        shutil.copyfileobj(content, self, CHUNK_BYTES)

    @contextmanager
    def discarded_on_error(self) -> Iterator[None]:
        try:
            yield
        except BaseException:
            self.discard()
            raise

    def continued(self, autocommit: bool, **options: Any) -> "FileWriter":
        """Return a file that appends to this uncommitted one, and takes its place when it is closed."""
        if not self._is_finished:
            raise ValueError(f"cannot append to {self.path} while it is open for writing; close it first")
        successor = FileWriter(self._plain_put, self.path, autocommit, self, **self._options | options)
        successor._predecessor = self
        return successor

    def close_before_commit(self, wrapper: IO[Any]) -> None:
        """Make a transaction close this file's text wrapper or compressor, which may hold buffered data."""
        if not self._autocommit and wrapper is not self:
            self._wrapper = wrapper

    @property
    def closed(self) -> bool:
        # If a finished file looked open, the garbage collection of its text wrapper would discard it.
        return self._is_finished or self.raw.closed

    def close(self) -> None:
        if not self._is_finished:
            super().close()

    def _finish(self) -> None:
        with self.discarded_on_error():
            self.flush()
        self._is_finished = True
        if self._autocommit:
            self.commit()
        if self._predecessor is not None:
            self._predecessor.discard()

    def commit(self) -> None:
        if self._is_abandoned:
            raise ValueError(f"{self.path} was not stored, because it was never closed; use a `with` block")
        if self.raw.closed and not self._autocommit:
            return  # the file's own `with` block has failed, or an append has taken its place
        if self._wrapper is not None and not self._is_finished:
            self._wrapper.close()
        super().commit()


class CompressedWriter(io.BufferedIOBase):
    """A binary file that compresses its data into a `FileWriter`, and closes that writer when it is closed.

    `compression` is the name of one of fsspec's codecs.
    """

    def __init__(self, writer: FileWriter, compression: str) -> None:
        self._writer = writer
        self._size_bytes = 0
        self._starts_page = writer.tell() == 0
        self._compressor: IO[bytes] | None = None
        self._compressor = compr[compression](_Sink(writer), mode="w")

    @property
    def closed(self) -> bool:
        return self._compressor is None

    def writable(self) -> bool:
        return True

    def seekable(self) -> bool:
        # `io.TextIOWrapper` writes a byte order mark only at position 0 of a seekable file.
        return self._starts_page

    def tell(self) -> int:
        return self._size_bytes

    def write(self, data: "ReadableBuffer", /) -> int:
        if self._compressor is None or self._writer.closed:
            raise ValueError(f"cannot write to {self._writer.path}: the file is closed")
        self._compressor.write(data)
        size_bytes = memoryview(data).nbytes
        self._size_bytes += size_bytes
        return size_bytes

    def close(self) -> None:
        compressor, self._compressor = self._compressor, None
        if compressor is not None:
            with self._writer.discarded_on_error():
                compressor.close()
            self._writer.close()

    def _dealloc_warn(self, source: object, /) -> None:
        self._writer._dealloc_warn(source)  # noqa: SLF001

    def __del__(self) -> None:
        if not self.closed:
            try:
                self._dealloc_warn(self)
            finally:
                self.close()


class _Sink:
    """The output of a compressor. It accepts the compressor's trailer even after the file was discarded."""

    def __init__(self, writer: FileWriter) -> None:
        self._writer = writer

    def write(self, data: bytes) -> int:
        return len(data) if self._writer.closed else self._writer.write(data)

    def flush(self) -> None:
        """Do nothing, because the writer is flushed when it is closed."""


def _stage(file: FileWriter) -> int:
    return stage_of(file.path, is_removal=False)


class PageTransaction(Transaction):  # type: ignore[misc]
    """An fsspec transaction, which stores its files one after another when it ends without an error."""

    def __enter__(self) -> "PageTransaction":
        # The base class would forget the files of the outer transaction.
        if self.fs._intrans:  # noqa: SLF001
            raise RuntimeError("transactions cannot be nested; end the current transaction first")
        self.start()
        return self

    def pending_write(self, name: str) -> FileWriter | None:
        """Return the last file of this name that the transaction is going to store."""
        files: list[FileWriter] = list(self.files)  # other threads may be adding files
        return next((file for file in reversed(files) if file.path == name and not file.raw.closed), None)

    def complete(self, commit: bool = True) -> None:
        # After a failed commit, older versions of fsspec stay in the transaction and store no later write.
        try:
            for file in sorted(self.files, key=_stage) if commit else ():
                file.commit()
        finally:
            super().complete(commit=False)
