"""The client: connect, put, get and the rest, over real sockets.

What lives here: one thread's sockets and the loop that runs operations
(dws/client) on them. What must not: retries, failover and
grouping, which are those operations' business.
"""

import io
import random
import secrets
import sys
import time
import warnings
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from math import ceil
from pathlib import Path
from typing import Any, BinaryIO

import zmq
from blake3 import blake3
from msgspec import Struct

from dws import messages
from dws.client.download import Page, ReadPages
from dws.client.operation import Call
from dws.client.outbox import PutItem
from dws.client.page_stream import StreamPage
from dws.client.upload import PutBatch, RemovePages, Stored
from dws.errors import ConfigError, NotFound, OverBound
from dws.limits import (
    BATCH_MAX_BYTES,
    BATCH_MAX_PAGES,
    CHUNK_BYTES,
    GET_MAX_BYTES,
    KEEP_MAX_S,
    KIB,
    LIST_MAX_ENTRIES,
    LOCATE_MAX_NAMES,
    MIB,
    TIME_MAX,
)
from dws.messages import (
    ANY,
    Drain,
    Forget,
    List,
    NodeStats,
    Pause,
    Ping,
    Rebalance,
    Resume,
    Stat,
    Status,
    Why,
)
from dws.names import check_name
from dws.nodes.arguments import (
    check_exclude,
    check_is_directory_path,
    check_is_name,
    check_pages,
    check_target,
    checked_names,
)
from dws.nodes.content_types import content_type
from dws.nodes.keys import ClientKey
from dws.nodes.observed import Observer
from dws.nodes.runner import Key, OnSilence, Runner
from dws.nodes.sources import BytesSource, FileSource, SizedStream, StreamSource
from dws.nodes.trees import scan_tree
from dws.places import parse_place

Source = bytes | Path | BinaryIO | SizedStream

#: As many copies as the cluster is set to.
_DEFAULT_COPIES = 0
#: A stream, which comes at its sender's pace, has this long on top of that.
_STREAM_S = 3600.0
#: What an upload is given on top of its time-out, however slow its line. One that comes no further ends
#: sooner.
_SLOW_BYTES_S = 8 * KIB
_UPLOAD_WINDOW = 4
_UPLOAD_BATCH_BYTES = 8 * MIB
_LONGEST_WAIT_S = 0.5


class Progress(Struct):
    """How far a long call has got. `bytes` is None where the total is not known; `copies` is 0 until
    the balancer has told how many it will be."""

    pages_done: int
    pages: int
    bytes_done: int
    bytes: int | None
    copies_stored: int
    copies: int
    text: str


class PutResult(Struct):
    version: int
    pages: int
    bytes: int
    skipped: list[str]
    copies: int


class UploadResult(Struct):
    pages: int
    bytes: int
    skipped: int
    batches: int
    copies: int


class RemoveResult(Struct):
    removed: int


# Named here, since inside Client the name `list` is its method.
_PageStats = list[messages.PageStat | None]

OnProgress = Callable[[Progress], None] | None
IsWanted = Callable[[], bool] | None


def connect(
    balancer: str = "tcp://127.0.0.1:5600",
    *,
    timeout_s: float = 10.0,
    context: "zmq.Context[zmq.Socket[bytes]] | None" = None,
    seed: int | None = None,
    observer: Observer | None = None,
    on_silence: OnSilence = None,
    key: str | ClientKey | None = None,
    max_stale_s: float = 0.0,
    place: str = "",
) -> "Client":
    """A client of the cluster behind this balancer. Connecting happens on first use.

    balancer: of several, all that are known, with commas: "tcp://a:5600,tcp://b:5600".
    timeout_s: how long a call may take without progress before it raises.
    seed: makes request ids and batch ids repeatable, for tests.
    observer: told of every message as it is sent or received; `dws trace` is one.
    on_silence: called once, with the seconds a call may take, if nothing has answered for the first two.
    key: what `dws keys show ROLE` prints, if the cluster has keys. Without the right one calls raise
        NotAllowed.
    max_stale_s: reads may give pages as they were up to so long before the call. Then a page that was read a
        moment ago is read again without asking the balancer where it is. What this client has seen or written
        itself it never sees older.
    place: where this program runs, such as "north/room-2": it reads the nearest copy.
    Raises ConfigError if `balancer` is no endpoint of the form tcp://HOST:PORT, `key` is no key,
    `max_stale_s` no time, or `place` no place.
    """
    own = ClientKey.parse(key) if isinstance(key, str) else key
    return Client(
        balancer,
        timeout_s=timeout_s,
        context=context,
        seed=seed,
        observer=observer,
        on_silence=on_silence,
        key=None if own is None else lambda: own,
        max_stale_s=max_stale_s,
        place=place,
    )


class Client:
    """Calls block until they are done or raise a dws.errors.DwsError.

    One client belongs to the thread that made it; others, and processes that are forked, make their own.
    """

    def __init__(
        self,
        balancer: str,
        *,
        timeout_s: float = 10.0,
        context: "zmq.Context[zmq.Socket[bytes]] | None" = None,
        seed: int | None = None,
        observer: Observer | None = None,
        on_silence: OnSilence = None,
        key: Key = None,
        max_stale_s: float = 0.0,
        place: str = "",
    ) -> None:
        try:
            self.place = parse_place(place)
        except ValueError as error:
            raise ConfigError(f"place: {error}") from None
        self.balancer = balancer
        self.timeout_s = timeout_s
        self.served: Counter[str] = Counter()
        """Web server → pages (or chunks of large pages) that it delivered to this client."""
        self._rng = random.Random(seed) if seed is not None else random.Random(secrets.randbits(64))
        self._runner = Runner(
            balancer, context, self._rng, observer, on_silence, key, max_stale_s, self.place
        )
        self._directory = self._runner.directory
        # No method of this object's: requests that wait would keep it alive.
        self._new_id = partial(self._rng.randbytes, 16)

    def __enter__(self) -> "Client":
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()

    def close(self) -> None:
        self._runner.close()

    @property
    def leader(self) -> str:
        """Of several balancers, the endpoint of the one that leads, as far as is known."""
        return self._runner.leader

    @property
    def relay(self) -> str:
        """Of another balancer, which passes on what the one that leads is asked, since that cannot be reached
        from here; else empty."""
        return self._runner.relay

    # -- reading -------------------------------------------------------------------------

    def get(self, name: str) -> bytes:
        """The page's bytes, up to 64 MiB; NotFound if there is no such page."""
        check_is_name(name)
        return self.get_many([name])[name]

    def get_many(self, names: Sequence[str], on_progress: OnProgress = None) -> dict[str, bytes]:
        """Pages by name. Up to 1,000 names are one lookup, so one moment of the catalog."""
        names = checked_names(names)
        pages: dict[str, bytes] = {}
        try:
            for start in range(0, len(names), LOCATE_MAX_NAMES):
                some = list(dict.fromkeys(names[start : start + LOCATE_MAX_NAMES]))
                pages |= self._get_some(some, on_progress)
        except NotFound:
            # Looked at only now, so that names that are right cost nothing.
            for name in names:
                check_name(name)
            raise
        return pages

    def _get_some(self, names: list[str], on_progress: OnProgress) -> dict[str, bytes]:
        reading = ReadPages(self._directory, self._deadline(), names)

        def tell() -> None:
            if on_progress is not None:
                on_progress(Progress(0, len(names), reading.come_bytes, None, 0, 0, names[0]))

        small, large = self._runner.run(reading, tell)
        self._count(reading.sources)
        for page in large:
            if page.size > GET_MAX_BYTES:
                raise OverBound(
                    f"{page.name} has {page.size:,} bytes, get returns up to {GET_MAX_BYTES:,}: "
                    f"use download or open"
                )
            small[page.name] = b"".join(self._chunks(self._stream(page.name, page)))
        result: dict[str, bytes] = small
        return result

    def open(self, name: str) -> "OpenPage":
        """A readable stream of a page of any size, in constant memory, digests checked."""
        check_is_name(name)
        stream = self._stream(name)
        self._runner.begin(stream)
        while stream.page is None:
            self._runner.pump()
            self._runner.raise_if_failed(stream)
        return OpenPage(self, stream)

    def download(self, name: str, target: Path | BinaryIO, on_progress: OnProgress = None) -> Page:
        """Write a page of any size to a file or stream. A file appears whole or not at all; a stream's
        `write` is given bytes or memoryviews of them."""
        check_is_name(name)
        check_target(target)
        if isinstance(target, Path):
            return self._download_file(name, target, on_progress)
        stream = self._stream(name)

        def tell() -> None:
            if on_progress is not None and stream.page is not None:
                size = stream.page.size
                on_progress(Progress(0, 1, min(size, stream.arrived_bytes), size, 0, 0, name))

        for chunk in self._chunks(stream, tell):
            target.write(chunk)
        page: Page = stream.result
        return page

    def _download_file(self, name: str, path: Path, on_progress: OnProgress) -> Page:
        if path.exists() and not path.is_file():
            # A device or a pipe is written to; to rename over it would put a file in its place.
            with path.open("wb") as file:
                return self.download(name, file, on_progress)
        # Not longer than the file's own name may be.
        part = path.with_name(f".{secrets.token_hex(4)}.part")
        try:
            with part.open("wb") as file:
                page = self.download(name, file, on_progress)
            part.replace(path)
        finally:
            part.unlink(missing_ok=True)
        return page

    def _stream(self, name: str, page: Page | None = None) -> StreamPage:
        return StreamPage(self._directory, time.monotonic(), self.timeout_s, name, page)

    def _chunks(
        self, stream: StreamPage, tell: Callable[[], None] = lambda: None
    ) -> Iterator[bytes | memoryview]:
        """tell: called when something may have come, of which a chunk may take long."""
        if stream not in self._runner and not stream.finished:
            self._runner.begin(stream)
        while True:
            while stream.ready:
                yield stream.ready.popleft()
            if stream.finished:
                self._count(stream.sources)
                self._runner.raise_if_failed(stream)
                return
            self._runner.pump()
            tell()

    # -- writing ----------------------------------------------------------------------------

    def put(
        self,
        pages: Mapping[str, Source],
        *,
        copies: int | None = None,
        conditions: Mapping[str, int] | None = None,
        content_types: Mapping[str, str] | None = None,
        modified: Mapping[str, float] | None = None,
        keep_s: float | None = None,
        expires: Mapping[str, float] | None = None,
        timeout_s: float = 60.0,
        on_progress: OnProgress = None,
        is_wanted: IsWanted = None,
    ) -> PutResult:
        """Store pages, all or none, and return once `copies` servers have them on disk.

        One call is one batch: at most 1,000 pages and 64 MiB, or one page of any
        size. conditions: name → messages.ABSENT, or the version it must have.
        keep_s: the pages are removed so long after they were stored; None: never, whatever end they had.
        expires: name → its end in seconds since 1970, in place of that.
        is_wanted: for a caller that puts them for visitors, who may leave: asked before they
        can become visible. If it says no, nothing is stored, and NeverStored is raised.
        """
        check_pages(pages)
        self._check_batch(pages)
        _check_ends(keep_s, expires or {})
        items = [self._item(name, source, len(pages) == 1, bool(keep_s)) for name, source in pages.items()]
        for item in items:
            item.condition = (conditions or {}).get(item.name, ANY)
            item.content_type = (content_types or {}).get(item.name) or content_type(item.name)
            item.modified = (modified or {}).get(item.name, time.time())
            item.expires = ceil((expires or {}).get(item.name, 0))
        try:
            return self._put_items(
                items, copies or _DEFAULT_COPIES, keep_s, timeout_s, on_progress, is_wanted
            )
        finally:
            for item in items:
                item.source.close()

    def _put_items(
        self,
        items: list[PutItem],
        copies: int,
        keep_s: float | None,
        timeout_s: float,
        on_progress: OnProgress,
        is_wanted: IsWanted,
    ) -> PutResult:
        operation, progress = self._put_operation(items, copies, keep_s, timeout_s, on_progress)
        operation.is_wanted = is_wanted or operation.is_wanted
        try:
            stored: Stored = self._runner.run(operation)
        except BaseException:
            self._runner.abandon(operation)
            raise
        return PutResult(stored.version, len(items), progress.bytes_done, stored.skipped, stored.copies)

    def _put_operation(
        self,
        items: list[PutItem],
        copies: int,
        keep_s: float | None,
        timeout_s: float,
        on_progress: OnProgress,
    ) -> tuple[PutBatch, Progress]:
        known = sum(item.size for item in items) if all(item.size >= 0 for item in items) else None
        text = items[0].name if len(items) == 1 else f"{len(items)} pages"
        progress = Progress(0, len(items), 0, known, 0, copies, text)

        def staged(size_bytes: int) -> None:
            progress.bytes_done = size_bytes
            if on_progress is not None:
                on_progress(progress)

        def stored(count: int, wanted: int) -> None:
            progress.copies_stored, progress.copies = count, wanted
            if on_progress is not None:
                on_progress(progress)

        # Nobody watches: one answer at the end is enough.
        on_stored = None if on_progress is None else stored

        limit_s = timeout_s + (known or 0) / _SLOW_BYTES_S
        if not all(item.source.rereadable for item in items):
            limit_s += _STREAM_S
        deadline = time.monotonic() + limit_s
        operation = PutBatch(
            self._directory, deadline, self._new_id, items, copies, staged, on_stored, timeout_s,
            keep_s=keep_s or 0.0,
        )  # fmt: skip
        return operation, progress

    def upload(
        self,
        directory: Path,
        to: str = "/",
        *,
        follow_links: bool = False,
        exclude: Sequence[str] = (),
        copies: int | None = None,
        keep_s: float | None = None,
        if_absent: bool = False,
        timeout_s: float = 60.0,
        on_progress: OnProgress = None,
    ) -> UploadResult:
        """Put every file below a directory; its contents go under the prefix `to`.

        Cut into batches: atomic a batch, not a tree. Files whose page has the same
        bytes already are skipped. Symbolic links, unless they are followed, and file
        names that are not UTF-8 are listed in the error, before anything is sent.

        exclude: what is left out, each as a line of a .gitignore file in `directory`.
        """
        check_is_directory_path(directory)
        check_exclude(exclude)
        files = scan_tree(directory, to, follow_links=follow_links, exclude=exclude)
        return self.upload_files(
            files, copies=copies, keep_s=keep_s, if_absent=if_absent, timeout_s=timeout_s,
            on_progress=on_progress,
        )  # fmt: skip

    def upload_files(
        self,
        files: Sequence[tuple[str, Path, int]],
        *,
        copies: int | None = None,
        keep_s: float | None = None,
        if_absent: bool = False,
        timeout_s: float = 60.0,
        on_progress: OnProgress = None,
    ) -> UploadResult:
        """As `upload`, of (page name, file, size) given one by one; several batches at a time."""
        _check_ends(keep_s, {})
        size_bytes = sum(size for _, _, size in files)
        total = Progress(0, len(files), 0, size_bytes, 0, copies or _DEFAULT_COPIES, "")
        result = UploadResult(0, 0, 0, 0, total.copies)
        waiting = deque(_cut(files))
        running: dict[PutBatch, tuple[list[PutItem], Progress]] = {}
        try:
            while waiting or running:
                while waiting and len(running) < _UPLOAD_WINDOW:
                    items = self._file_items(waiting.popleft(), if_absent, bool(keep_s))
                    operation, progress = self._put_operation(items, total.copies, keep_s, timeout_s, None)
                    running[operation] = items, progress
                    self._runner.begin(operation)
                self._runner.pump()
                for operation in [each for each in running if each.finished]:
                    items, _ = running.pop(operation)
                    self._finish_batch(operation, items, result)
                    total.text = items[-1].name
                # Of batches that are under way, too: one may be a page of many GiB.
                done = result.bytes + sum(progress.bytes_done for _, progress in running.values())
                if on_progress is not None and (result.pages, done) != (total.pages_done, total.bytes_done):
                    total.pages_done, total.bytes_done = result.pages, done
                    on_progress(total)
        except BaseException:
            for operation, (items, _) in running.items():
                self._runner.abandon(operation)
                for item in items:
                    item.source.close()
            raise
        return result

    def _file_items(
        self, files: list[tuple[str, Path, int]], if_absent: bool, has_end: bool
    ) -> list[PutItem]:
        items = []
        for name, path, _ in files:
            item = self._item(name, path, len(files) == 1, has_end)
            item.condition = messages.ABSENT if if_absent else ANY
            item.content_type = content_type(name)
            item.modified = path.stat().st_mtime
            items.append(item)
        return items

    def _finish_batch(self, operation: PutBatch, items: list[PutItem], result: UploadResult) -> None:
        for item in items:
            item.source.close()
        self._runner.raise_if_failed(operation)
        result.pages += len(items)
        result.bytes += sum(max(0, item.size) for item in items)
        result.skipped += len(operation.result.skipped)
        result.copies = operation.result.copies
        result.batches += 1

    def _check_batch(self, pages: Mapping[str, Source]) -> None:
        if not pages:
            raise OverBound("a batch has at least one page")
        if len(pages) > BATCH_MAX_PAGES:
            raise OverBound(f"a batch has at most {BATCH_MAX_PAGES:,} pages, this one {len(pages):,}")
        for name in pages:
            check_name(name)

    def _item(self, name: str, source: Source, alone: bool, has_end: bool) -> PutItem:
        """Small sources are read at once, so that their digests are known when the batch is placed. So is
        that of a large file with an end, which may be put only to extend it."""
        if isinstance(source, bytes | bytearray | memoryview):
            data = bytes(source)
            return PutItem(name, BytesSource(data), len(data), blake3(data).digest())
        if isinstance(source, Path):
            file = FileSource(source)
            if alone and file.size > CHUNK_BYTES:
                return PutItem(name, file, file.size, _digest_of(source) if has_end else b"")
            try:
                if file.size > BATCH_MAX_BYTES:
                    raise OverBound(f"{name} has {file.size:,} bytes: a page of over 64 MiB is a batch alone")
                data = file.read(0, file.size)
            finally:
                file.close()
            return PutItem(name, BytesSource(data), len(data), blake3(data).digest())
        if not alone:
            raise OverBound(f"{name}: a stream is a batch by itself")
        if isinstance(source, SizedStream):
            return PutItem(name, StreamSource(source.stream), source.size)
        return PutItem(name, StreamSource(source))

    def remove(
        self,
        names: Sequence[str],
        *,
        conditions: Mapping[str, int] | None = None,
        timeout_s: float = 30.0,
        is_wanted: IsWanted = None,
    ) -> RemoveResult:
        """Take pages out of the catalog; up to 1,000 names are one decision. Missing ones are no error.
        is_wanted: as of `put`."""
        removed = 0
        unique = list(dict.fromkeys(checked_names(names)))
        for start in range(0, len(unique), BATCH_MAX_PAGES):
            some = {
                name: (conditions or {}).get(name, ANY) for name in unique[start : start + BATCH_MAX_PAGES]
            }
            deadline = time.monotonic() + timeout_s
            operation = RemovePages(self._directory, deadline, self._new_id, some)
            operation.is_wanted = is_wanted or operation.is_wanted
            removed += self._runner.run(operation)
        return RemoveResult(removed)

    # -- asking ----------------------------------------------------------------------------

    def list(self, prefix: str = "/") -> Iterator[messages.Record]:
        """Records of all pages whose name starts with `prefix`, in order."""
        after = ""
        while True:
            listing = self._call(List(prefix, after, LIST_MAX_ENTRIES))
            yield from listing.records
            if not listing.more:
                return
            after = listing.records[-1].name

    def stat(self, names: Iterable[str]) -> _PageStats:
        """Record and holders of each page, None where there is no such page."""
        wanted = checked_names(names)
        stats: _PageStats = []
        for start in range(0, len(wanted), LOCATE_MAX_NAMES):
            stats += self._call(Stat(wanted[start : start + LOCATE_MAX_NAMES])).pages
        return stats

    def status(self) -> messages.ClusterStatus:
        status: messages.ClusterStatus = self._call(Status())
        return status

    def drain(self, server: str, number: int = 0) -> messages.Maintained:
        """Have everything copied off a web server; `status` tells how much is left to move. number: of its
        namesakes, this one. An app of that name gets no new requests. Raises Refused, TooFewServers."""
        return self._maintain(Drain(server, number))

    def pause(self, server: str, number: int = 0, *, for_s: float = 600.0) -> messages.Maintained:
        """A web server will be away for a while: for so long nothing is copied elsewhere for it. Raises
        Refused."""
        return self._maintain(Pause(server, number, for_s))

    def resume(self, server: str, number: int = 0) -> messages.Maintained:
        """Take a drain back, or a pause. Raises Refused."""
        return self._maintain(Resume(server, number))

    def forget(self, server: str, number: int = 0, *, force: bool = False) -> messages.Maintained:
        """A dead web server will not come back, or a balancer that is away. force: though a page's last copy
        may lie there. Raises Refused."""
        return self._maintain(Forget(server, number, force))

    def rebalance(self, *, stop: bool = False) -> messages.RebalanceStatus:
        """Have pages spread until the servers hold about as much each, or stop that. It goes on by itself;
        `status` tells how far it is."""
        told: messages.Rebalancing = self._call(Rebalance(stop))
        return told.status

    def _maintain(self, request: Drain | Pause | Resume | Forget) -> messages.Maintained:
        maintained: messages.Maintained = self._call(request)
        return maintained

    def why(self, name: str) -> messages.Because:
        check_is_name(name)
        because: messages.Because = self._call(Why(name, self.place))
        if not because.version:
            raise NotFound(f"no such page: {name}")
        return because

    def node_stats(self, server: str, top: int = 20, number: int = 0) -> messages.NodeStatsAre:
        """A web server's own counters and its most visited pages. number: of its namesakes, this one; else
        the one that came last."""
        self._runner.run(ReadPages(self._directory, self._deadline(), []))
        same = [each for each, known in self._directory.servers.items() if known.name == server]
        if not same or (number and number not in same):
            raise NotFound(f"no web server named {server}{f' with number {number}' if number else ''}")
        stats: messages.NodeStatsAre = self._call(NodeStats(top), number or max(same))
        return stats

    def ping(self) -> int:
        """The balancer's epoch."""
        epoch: int = self._call(Ping()).epoch
        return epoch

    def _call(self, message: Any, server: int = 0) -> Any:
        return self._runner.run(Call(self._directory, self._deadline(), message, server))

    # -- the loop --------------------------------------------------------------------------

    def _count(self, sources: dict[int, int]) -> None:
        for number, pages in sources.items():
            self.served[self._directory.name(number)] += pages

    def _deadline(self) -> float:
        return time.monotonic() + self.timeout_s


class OpenPage(io.RawIOBase):
    """A page as a readable stream. It belongs to its client's thread."""

    def __init__(self, client: Client, stream: StreamPage) -> None:
        self._client = client
        self._stream = stream
        self._chunks = client._chunks(stream)
        self._rest: memoryview = memoryview(b"")

    @property
    def page(self) -> Page:
        assert self._stream.page is not None
        return self._stream.page

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        if not self._rest:
            self._client._runner.check_usable()
            self._rest = memoryview(next(self._chunks, b""))
        count = min(len(buffer), len(self._rest))
        buffer[:count] = self._rest[:count]
        self._rest = self._rest[count:]
        return count

    def __del__(self, is_ending: Callable[[], bool] = sys.is_finalizing) -> None:
        if not self.closed and not is_ending():
            try:
                # Without `source`: whoever records warnings would keep the client, too, open by it.
                warnings.warn(f"unclosed page {self.page.name}", ResourceWarning, stacklevel=2)
            finally:
                self.close()

    def close(self) -> None:
        self._client._runner.forget(self._stream)
        super().close()


def _check_ends(keep_s: object, expires: Mapping[str, object]) -> None:
    if keep_s is not None and not (isinstance(keep_s, int | float) and 0 < keep_s <= KEEP_MAX_S):
        raise ConfigError(f"keep_s={keep_s!r}: wanted are seconds, over 0 and up to {KEEP_MAX_S:,}, or None")
    for name, end in expires.items():
        if not (isinstance(end, int | float) and 0 <= end <= TIME_MAX):
            raise ConfigError(f"expires of {name!r}: {end!r} is no time in seconds since 1970")


def _digest_of(path: Path) -> bytes:
    hasher = blake3()
    with path.open("rb") as file:
        while chunk := file.read(CHUNK_BYTES):
            hasher.update(chunk)
    return hasher.digest()


def _cut(files: Sequence[tuple[str, Path, int]]) -> Iterator["list[tuple[str, Path, int]]"]:
    """Files in batches; a large one is a batch by itself."""
    batch: list[tuple[str, Path, int]] = []
    size_bytes = 0
    for file in files:
        if file[2] > CHUNK_BYTES:
            yield [file]
            continue
        if batch and (len(batch) == BATCH_MAX_PAGES or size_bytes + file[2] > _UPLOAD_BATCH_BYTES):
            yield batch
            batch, size_bytes = [], 0
        batch.append(file)
        size_bytes += file[2]
    if batch:
        yield batch
