"""The caller's side of uploads and large downloads, which run at the caller's pace in constant memory.

File I/O, stream I/O and progress callbacks run in the caller's thread or task, without the client's lock.
"""

import errno
import io
import os
import time
from collections import deque
from collections.abc import AsyncIterable, Awaitable, Callable, Mapping, Sequence
from contextlib import ExitStack, closing
from functools import partial
from inspect import iscoroutinefunction
from pathlib import Path
from typing import Any, BinaryIO, Final

from blake3 import blake3

from dws.client.batching.coalescer import can_share
from dws.client.batching.spreading import split
from dws.client.download import Page
from dws.client.outbox import PutItem, SpoolSource
from dws.client.page_stream import SelectRange, StreamPage
from dws.client.results import OnProgress, Progress
from dws.client.spans import SpanSource
from dws.client.upload import BatchResult, PutBatch
from dws.errors import DwsError, OverBound
from dws.protocol.extras import pack_extra
from dws.protocol.limits import BATCH_MAX_BYTES, CHUNK_BYTES, DEADLINE_MAX_S, SLOW_BYTES_S
from dws.protocol.messages import Record, Span
from dws.sdk.inputs.sources import (
    BufferedSource,
    BytesSource,
    Fetch,
    HashedStream,
    OpenFile,
    SizedStream,
    checked_chunk,
    fetch_from,
)
from dws.sdk.transport.dispatcher import Dispatcher
from patterns.pieces import Chunk
from patterns.zeromq.portable import read_at

Extra = Mapping[str, str] | Callable[[], Mapping[str, str]]
OnStored = Callable[[list[PutItem], BatchResult], None]
Source = bytes | Path | BinaryIO | SizedStream | AsyncIterable[bytes] | Span | Sequence[Span]

#: A download pauses when this many chunks are waiting for the reader.
_READY_MAX: Final = 8

_BYTES: Final = (bytes, bytearray, memoryview)


class ChunkReader:
    """Reads one page chunk by chunk, for one caller at a time. Close it if you stop before the end.

    With `select`, it reads only the chunks that cover a byte range. See `StreamPage` for the arguments.
    """

    def __init__(
        self, runner: Dispatcher, timeout_s: float, name: str, page: Page | None = None,
        on_progress: OnProgress = None, version: int = 0, *, select: SelectRange | None = None,
        digests: bytes = b"", record: Record | None = None,
    ) -> None:  # fmt: skip
        self._runner = runner
        self._on_progress = on_progress
        self._reported_bytes = -1
        self._is_waiting = False
        now = time.monotonic()
        self._stream = StreamPage(
            runner.directory, now, timeout_s, name, page, select=select, digests=digests,
            ready_max=_READY_MAX, version=version, record=record,
        )  # fmt: skip
        runner.begin(self._stream)

    @property
    def page(self) -> Page:
        """The page being read. Available after `locate` or the first chunk."""
        assert self._stream.page is not None
        return self._stream.page

    @property
    def digests(self) -> bytes:
        """The digests of the page's chunks, or b"" if they have not been fetched."""
        return self._stream.digests

    @property
    def is_in_progress(self) -> bool:
        return not self._stream.finished

    async def locate(self) -> None:
        stream = self._stream
        await self._runner.until((stream,), lambda: stream.page is not None or stream.finished)
        self._runner.raise_if_failed(stream)

    async def next(self) -> Chunk:
        """Return the next chunk, or b"" at the end of the page."""
        runner, stream = self._runner, self._stream
        runner.check_usable()
        while True:
            await self._wait()
            if self._on_progress is not None and self._has_progress():
                self._reported_bytes, page = stream.arrived_bytes, self.page
                done_bytes = min(page.size, self._reported_bytes)
                self._on_progress(Progress(0, 1, done_bytes, page.size, 0, 0, page.name))
            with runner.lock:
                if stream.ready:
                    chunk = stream.ready.popleft()
                    if stream.waits_for_caller:
                        runner.nudge(stream)
                    return chunk
                if stream.finished:
                    runner.count(stream.sources)
                    stream.sources.clear()
                    runner.raise_if_failed(stream)
                    return b""

    async def write_to(self, target: BinaryIO) -> Page:
        """Write the rest of the page to a stream, and close this reader."""
        with closing(self):
            while chunk := await self.next():
                await write_all(self._runner, target, chunk)
        return self.page

    def close(self) -> None:
        self._runner.forget(self._stream)

    async def _wait(self) -> None:
        if self._is_waiting:
            raise RuntimeError(f"{self.page.name} is being read by another caller; open it once per caller")
        stream, self._is_waiting = self._stream, True
        try:
            await self._runner.until(
                (stream,), lambda: bool(stream.ready) or stream.finished or self._has_progress()
            )
        finally:
            self._is_waiting = False

    def _has_progress(self) -> bool:
        is_watched = self._on_progress is not None and self._stream.page is not None
        return is_watched and self._stream.arrived_bytes != self._reported_bytes


async def write_all(runner: Dispatcher, target: BinaryIO, chunk: Chunk) -> None:
    """Write the whole chunk to `target`, continuing after short writes.

    Raises OSError if `target` accepts no bytes. A `write` that returns no count has written everything,
    except on a raw stream, where None means that the write would block.
    """
    write = _awaitable(runner, target.write)
    while chunk:
        count = await write(chunk)
        if count is None and isinstance(target, io.RawIOBase):
            raise BlockingIOError(errno.EAGAIN, "the download target would block; use a blocking stream")
        if type(count) is not int:
            return
        if count <= 0:
            raise OSError(f"the download target's write() returned {count} for {len(chunk):,} bytes")
        chunk = memoryview(chunk)[count:]


def _awaitable(runner: Dispatcher, method: Callable[..., Any]) -> Callable[..., Awaitable[object]]:
    """Return a form of a stream's `read` or `write` method that can be awaited without blocking the loop."""
    return method if iscoroutinefunction(method) else partial(runner.offload, method)


class BatchWriter:
    """Uploads one batch of pages, and reads its source and reports progress in the caller's thread.

    `run` does the whole upload. To drive several at once, start each one's `operation` attribute, and call
    its `attend` method whenever `needs_caller` returns True.
    """

    def __init__(
        self, runner: Dispatcher, items: list[PutItem], copies: int, keep_s: float, timeout_s: float,
        on_progress: OnProgress = None, *, spread: bool = False,
    ) -> None:  # fmt: skip
        self.items = items
        self._runner = runner
        self._on_progress = on_progress
        self._fed = items[0].source if isinstance(items[0].source, BufferedSource) else None
        known = sum(item.size for item in items) if all(item.size >= 0 for item in items) else None
        text = items[0].name if len(items) == 1 else f"{len(items)} files"
        self.progress = progress = Progress(0, len(items), 0, known, 0, copies, text)
        self._reported_bytes = 0
        stored: deque[tuple[int, int]] = deque()
        self._stored = stored
        """The (stored, required) copy counts that have not been reported to the caller yet."""

        # These callbacks must not reference `self`, or pending requests would keep the runner alive.
        def on_staged(size_bytes: int) -> None:
            progress.bytes_done = size_bytes

        def on_stored(count: int, required: int) -> None:
            stored.append((count, required))

        self.operation = PutBatch(
            runner.directory, put_deadline(items, timeout_s), runner.new_id, items, copies, on_staged,
            # Without a progress callback, only the final outcome is needed.
            None if on_progress is None else on_stored, timeout_s, keep_s=keep_s,
            # Parts are small but many, so sending each to all its servers would multiply a large upload.
            direct=not spread, spread=spread,
        )  # fmt: skip

    async def run(self) -> None:
        runner, operation = self._runner, self.operation
        if self._fed is None and self._on_progress is None:
            await runner.result(operation)
            return
        try:
            runner.begin(operation)
            while not await self.attend():
                await runner.until((operation,), self.needs_caller)
        finally:
            runner.forget(operation)

    def needs_caller(self) -> bool:
        has_progress = bool(self._stored) or self.progress.bytes_done != self._reported_bytes
        return self.operation.finished or has_progress or (self._fed is not None and self._fed.needs_data)

    async def attend(self) -> bool:
        """Report progress and read more source data. Return True if the upload is done, or raise."""
        with self._runner.lock:
            is_over = self.operation.finished
        self._report_progress(self._on_progress or (lambda progress: None))
        if is_over:
            self._runner.raise_if_failed(self.operation)
        elif self._fed is not None and self._fed.needs_data:
            await self._runner.during(self.operation, self._fed.feed())
            self._runner.nudge(self.operation)
        elif self._on_progress is not None:
            # The callback may have been slow. Check the deadline before that time counts as silence.
            self._runner.nudge(self.operation)
        return is_over

    def _report_progress(self, on_progress: Callable[[Progress], None]) -> None:
        progress = self.progress
        if progress.bytes_done != self._reported_bytes:
            self._reported_bytes = progress.bytes_done
            on_progress(progress)
        while self._stored:
            progress.copies_stored, progress.copies = self._stored.popleft()
            on_progress(progress)


class SpreadWriter:
    """Uploads one batch's pages in up to `parts` concurrent parts, and calls `on_stored` for each.

    If a part fails, the error is raised once the other parts have ended, so that none commits afterwards.
    """

    def __init__(
        self, runner: Dispatcher, items: list[PutItem], parts: int, copies: int, keep_s: float,
        timeout_s: float, on_stored: OnStored,
    ) -> None:  # fmt: skip
        self._runner = runner
        self._on_stored = on_stored
        self._error: DwsError | None = None
        self._writers = [
            BatchWriter(runner, part, copies, keep_s, timeout_s, spread=len(part) < len(items))
            for part in split(items, parts)
        ]
        # The parts share the client's link, so each may take as long as all of them.
        deadline = put_deadline(items, timeout_s)
        for operation in self.operations:
            operation.deadline = deadline

    @property
    def operations(self) -> list[PutBatch]:
        """The operations of the unfinished parts."""
        return [writer.operation for writer in self._writers]

    @property
    def pending_bytes(self) -> int:
        """The bytes sent for the unfinished parts."""
        return sum(writer.progress.bytes_done for writer in self._writers)

    def begin(self, held: ExitStack) -> None:
        """Start all parts. Closing `held` cancels the unfinished ones."""
        for operation in self.operations:
            held.callback(self._runner.forget, operation)
            self._runner.begin(operation)

    def needs_caller(self) -> bool:
        return any(writer.needs_caller() for writer in self._writers)

    async def attend(self) -> bool:
        """Do the work that `needs_caller` announced. Return True if all parts are stored, or raise."""
        for writer in list(self._writers):
            try:
                if not await writer.attend():
                    continue
            except DwsError as error:
                self._error = self._error or error
            else:
                self._on_stored(writer.items, writer.operation.result)
            self._writers.remove(writer)
        if self._error is not None and not self._writers:
            raise self._error
        return not self._writers


async def put_batch(
    runner: Dispatcher, items: list[PutItem], copies: int, keep_s: float, timeout_s: float,
    is_wanted: Callable[[], bool] | None, on_progress: OnProgress = None,
) -> tuple[BatchResult, int]:  # fmt: skip
    """Store pages atomically, if possible with those of other calls. Return the result and the bytes sent."""
    if on_progress is None and runner.has_concurrent_calls() and can_share(items):
        join, deadline = partial(runner.coalescer.put, is_wanted=is_wanted), put_deadline(items, timeout_s)
        stored: BatchResult = await runner.run_coalesced(join, items, copies, keep_s, deadline, timeout_s)
        return stored, sent_bytes(items, stored)
    writer = BatchWriter(runner, items, copies, keep_s, timeout_s, on_progress)
    writer.operation.is_wanted = is_wanted or writer.operation.is_wanted
    await writer.run()
    return writer.operation.result, writer.progress.bytes_done


def sent_bytes(items: list[PutItem], stored: BatchResult) -> int:
    skipped = set(stored.skipped)
    return sum([item.size for item in items if item.name not in skipped])


async def put_in_parts(
    runner: Dispatcher, items: list[PutItem], parts: int, copies: int, keep_s: float, timeout_s: float
) -> BatchResult:
    """Store pages in up to `parts` batches, and return their combined result with the highest version."""
    results: list[BatchResult] = []
    writer = SpreadWriter(runner, items, parts, copies, keep_s, timeout_s, lambda _, it: results.append(it))
    with ExitStack() as held:
        writer.begin(held)
        while not await writer.attend():
            await runner.until(writer.operations, writer.needs_caller)
    knows_new = all(it.new is not None for it in results)
    return BatchResult(
        max(it.version for it in results),
        [name for it in results for name in it.skipped],
        min(it.copies for it in results),
        [name for it in results for name in it.new or ()] if knows_new else None,
    )


def put_deadline(items: list[PutItem], timeout_s: float) -> float:
    limit_s = timeout_s + sum([item.size for item in items if item.size > 0]) / SLOW_BYTES_S
    # The speed of a stream depends on its sender.
    is_stream = not items[0].source.rereadable or isinstance(items[0].source, SpoolSource)
    return time.monotonic() + (max(limit_s, DEADLINE_MAX_S) if is_stream else limit_s)


async def items_of(
    runner: Dispatcher, pages: Mapping[str, Any], files: ExitStack, *, has_expiry: bool
) -> list[PutItem]:
    """Convert the `pages` argument of `put` to PutItems. Files left open are registered on the stack `files`.

    Small sources are read at once, so that unchanged pages can be skipped by digest. A large file with an
    expiry time is also hashed first, because it may be unchanged and need only the new expiry time.
    """
    sizes = [len(source) for source in pages.values() if isinstance(source, _BYTES)]
    if len(sizes) == len(pages) and sum(sizes) <= CHUNK_BYTES:
        return _read_whole(pages)
    if len(pages) == 1:
        [(name, source)] = pages.items()
        if isinstance(source, Path) and source.stat().st_size > CHUNK_BYTES:
            source = OpenFile(files.enter_context(source.open("rb", buffering=0)))
        if isinstance(source, OpenFile):
            file = source.file

            async def fetch(offset: int, length: int) -> bytes:
                return await runner.offload(lambda: read_at(file.fileno(), length, offset))

            size = os.fstat(file.fileno()).st_size
            digest = await _digest_of(fetch, size) if has_expiry else b""
            return [PutItem(name, BufferedSource(fetch, runner.lock, rereadable=True), size, digest)]
        if not isinstance(source, (*_BYTES, Path, Span, list, tuple)):
            sized = source if isinstance(source, SizedStream) else SizedStream(source, -1)
            fed = BufferedSource(_fetch_of(runner, name, sized.stream), runner.lock, rereadable=False)
            on_digest = source.on_digest if isinstance(source, HashedStream) else None
            return [PutItem(name, fed, sized.size, on_digest=on_digest)]
    return await runner.offload(_read_whole, pages)


def set_extra(item: PutItem, extra: Extra) -> None:
    """Set a page's user metadata. If `extra` is a function, call it now, or for a stream, at its end."""
    if not callable(extra):
        item.packed_extra = pack_extra(extra)
    elif item.source.rereadable:
        item.packed_extra = pack_extra(extra())
    else:

        def on_end() -> None:
            item.source.on_end = None  # break the reference cycle, which would keep the stream alive
            item.packed_extra = pack_extra(extra())

        item.source.on_end = on_end


def _fetch_of(runner: Dispatcher, name: str, stream: Any) -> Fetch:
    # Prefer `read`, because iterating over a stream yields lines of unlimited length.
    read = getattr(stream, "read", None)
    if read is None:
        return fetch_from(stream, name)
    read = _awaitable(runner, read)

    async def fetch(offset: int, length: int) -> bytes:
        part = await read(length)
        if part is None:
            raise BlockingIOError(errno.EAGAIN, f"the stream for {name} would block; use a blocking stream")
        return checked_chunk(part, name)

    return fetch


def _read_whole(pages: Mapping[str, Any]) -> list[PutItem]:
    items = []
    for name, source in pages.items():
        if isinstance(source, _BYTES):
            data = bytes(source)
        elif isinstance(source, Path):
            data = _read_file(name, source)
        elif isinstance(source, Span | list | tuple):
            spans = SpanSource([source] if isinstance(source, Span) else source)
            items.append(PutItem(name, spans, spans.size))
            continue
        else:
            raise OverBound(f"{name}: a stream must be the only file of its put")
        items.append(PutItem(name, BytesSource(data), len(data), blake3(data).digest()))
    return items


def _read_file(name: str, path: Path) -> bytes:
    # A buffered file continues after a short read.
    with path.open("rb") as file:
        size = os.fstat(file.fileno()).st_size
        if size > BATCH_MAX_BYTES:
            raise OverBound(f"{name} has {size:,} bytes; a file over 64 MiB must be the only file of its put")
        # Pipes and the files of /proc have content, but report a size of 0.
        data = file.read(size or BATCH_MAX_BYTES + 1)
    if len(data) > BATCH_MAX_BYTES:
        raise OverBound(f"{name}: {path} yields more than {BATCH_MAX_BYTES:,} bytes; pass it as a stream")
    return data


async def _digest_of(fetch: Fetch, size_bytes: int) -> bytes:
    hasher = blake3()
    for offset in range(0, size_bytes, CHUNK_BYTES):
        hasher.update(await fetch(offset, CHUNK_BYTES))
    return hasher.digest()
