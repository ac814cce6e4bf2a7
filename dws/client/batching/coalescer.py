"""Request coalescing: combines the concurrent calls of one client into shared operations.

- A read never joins a page lookup already in flight, so it sees all writes that finished before it began.
- A call starts at once if nothing is in flight, and never waits long for calls on other pages.
- Each caller has its own deadline and result. Cancelling one call does not affect the others.

The I/O driver calls `due()` at the time `wake_at()` to turn queued calls into operations, which notify their
callers directly. It must check `wake_at()` again after every new call, reply or timeout.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from heapq import heappop, heappush
from itertools import count
from math import inf
from typing import Any, Final, Generic, TypeVar

from msgspec import Struct

from dws.client.batching.caller import Caller, Callers, OnDone, SharedOperation
from dws.client.batching.shared_put import SharedPut, SharedRemoval, SharedWrite, WriteCaller
from dws.client.batching.shared_read import OnServed, ReadCaller, SharedRead, SharedStat
from dws.client.download import Page
from dws.client.locations import HOLDERS, Locations, PageLocation
from dws.client.operation import Directory, Operation
from dws.client.outbox import PutItem
from dws.errors import DwsError
from dws.protocol.limits import BATCH_MAX_PAGES, INLINE_MAX_BYTES, LOCATE_MAX_NAMES, MIB, SLOW_BYTES_S
from dws.protocol.messages import ANY
from dws.protocol.names import LOCKS, check_sendable

Upload = TypeVar("Upload")

_BATCHES_IN_FLIGHT: Final = 2
#: Fewer uploads are not divided, because a second batch costs as much CPU time as a dozen small pages.
SPLIT_MIN_UPLOADS: Final = 24
#: The longest time that an upload waits for an earlier batch to finish.
STALLED_WAIT_S: Final = 0.1
#: The longest time to wait for the next upload of a client that just got its reply.
REJOIN_WAIT_S: Final = 0.010
#: Larger uploads are not batched, because transferring their bytes dominates their cost.
SMALL_MAX_BYTES: Final = INLINE_MAX_BYTES
#: The maximum size of a shared batch. Uploads that do not fit go into the next batch.
JOINED_MAX_BYTES: Final = MIB
#: With this many lookups in flight, the next lookup is delayed.
_LOOKUPS_IN_FLIGHT: Final = 2
#: The maximum delay of a lookup, in seconds and as a fraction of the caller's timeout.
LOOKUP_WAIT_S: Final = 0.02
_WAIT_SHARE: Final = 0.1
#: How long the next lookup waits for the previous lookup's pages. Their callers usually call again at once,
#: and including them saves a third of the CPU time per page. A longer wait would stall on a slow server.
ROUND_S: Final = 0.003
#: A put with a shorter timeout is not batched: it cannot wait, and its timeout would abort the shared batch.
_BATCHING_MIN_TIMEOUT_S: Final = 1.0

#: Called with the current time when a queued put may start.
Start = Callable[[float], None]
#: What all pages of a batch share: the replica count and the time to live, or None for removals.
_Kind = tuple[int, float] | None


class _Waiting(Struct, Generic[Upload]):
    names: list[str]
    size_bytes: int
    since: float
    upload: Upload


class PutBatcher(Generic[Upload]):
    """Decides which small pending uploads go into one batch, and when the batch starts.

    A batch costs the cluster little more than a single page. Under a high load, two batches are kept in
    flight, each with half of the uploads, so that new uploads can be collected while others are being stored.
    The batcher briefly waits for clients that just got a reply and usually upload again at once; otherwise
    every other batch would be small. No upload waits long for another batch, which a hung server may stall.
    """

    def __init__(self) -> None:
        self._waiting: deque[_Waiting[Upload]] = deque()
        self._batches = self._uploads = 0  # in flight
        self._ended_at = -inf
        self._expected = 0
        """The number of clients whose upload just finished and that will probably upload again at once."""

    def __len__(self) -> int:
        return len(self._waiting)

    @property
    def is_idle(self) -> bool:
        return not (self._waiting or self._batches)

    def offer(self, names: list[str], size_bytes: int, upload: Upload, now: float) -> None:
        """Queue an upload for the next write batch. It must fit in one batch and in SMALL_MAX_BYTES."""
        self._waiting.append(_Waiting(names, size_bytes, now, upload))
        self._expected = max(0, self._expected - 1)

    def take(self, now: float) -> list[Upload]:
        """Return the uploads of the next batch if it is due, in arrival order and with no page twice."""
        if not self._waiting or now < self.wake_at():
            return []
        names: set[str] = set()
        uploads: list[Upload] = []
        free_bytes = JOINED_MAX_BYTES
        target_size = self._target_size
        while self._waiting and len(uploads) < target_size:
            first = self._waiting[0]
            is_full = first.size_bytes > free_bytes or len(names) + len(first.names) > BATCH_MAX_PAGES
            if is_full or not names.isdisjoint(first.names):
                break
            self._waiting.popleft()
            names.update(first.names)
            free_bytes -= first.size_bytes
            uploads.append(first.upload)
        self._batches += 1
        self._uploads += len(uploads)
        return uploads

    def ended(self, uploads: int, now: float) -> None:
        """Record that a write batch succeeded or failed, and expect its clients to upload again soon."""
        self._batches -= 1
        self._uploads -= uploads
        if now >= self._ended_at + REJOIN_WAIT_S:
            self._expected = 0  # clients that have not uploaded again by now are no longer expected
        self._expected += uploads
        self._ended_at = now

    def wake_at(self) -> float:
        """Return the time at which the next write batch should start. At least one upload must be queued."""
        if self._batches >= _BATCHES_IN_FLIGHT:
            return self._waiting[0].since + STALLED_WAIT_S
        if len(self._waiting) < self._target_size:
            return self._ended_at + REJOIN_WAIT_S
        return self._waiting[0].since

    @property
    def _target_size(self) -> int:
        """An even share of all running, queued and expected uploads, or all of them if they are few."""
        total = self._uploads + len(self._waiting) + self._expected
        return total if total < SPLIT_MIN_UPLOADS else -(-total // _BATCHES_IN_FLIGHT)


class WriteQueue:
    """A per-page write queue: concurrent puts of the same page run one after another.

    Without it, N concurrent puts of a page cost N² messages, because after each commit the balancer asks all
    remaining writers to confirm their write. The queue is only an optimization: a put of several pages waits
    only in the queue of the first one, and any put starts anyway once half of its timeout has passed.
    """

    def __init__(self) -> None:
        self._queues: dict[str, dict[Caller, None]] = {}
        """Maps a page name to its running and queued puts, in arrival order."""
        self._waiting: dict[Caller, Start] = {}
        self._due: list[tuple[float, int, Caller]] = []
        self._serial = count()

    def enter(self, caller: Caller, start: Start, now: float) -> None:
        queue = self._queues.setdefault(caller.names[0], {})
        queue[caller] = None
        if len(queue) == 1:
            start(now)
        else:
            self._waiting[caller] = start
            wait_s = min(caller.patience_s, caller.deadline - now) / 2
            heappush(self._due, (now + wait_s, next(self._serial), caller))

    def leave(self, caller: Caller) -> None:
        """Remove a finished or cancelled put, and schedule the next put of the same page."""
        queue = self._queues[caller.names[0]]
        del queue[caller]
        self._waiting.pop(caller, None)
        if queue:
            first = next(iter(queue))
            heappush(self._due, (first.began, next(self._serial), first))
        else:
            del self._queues[caller.names[0]]

    def wake_at(self) -> float:
        while self._due and self._due[0][2] not in self._waiting:
            heappop(self._due)
        return self._due[0][0] if self._due else inf

    def tick(self, now: float) -> None:
        while now >= self.wake_at():
            self._waiting.pop(heappop(self._due)[2])(now)


def can_share(items: list[PutItem]) -> bool:
    """Return True if these pages may be written in one atomic batch with other callers' pages.

    Conditional writes and values that might not be encodable are excluded: they could fail the whole batch.
    So are the locks of sites, which need only one web server unless their batch has ordinary pages.
    """
    size_bytes = 0
    for item in items:
        if item.name.endswith(LOCKS):
            return False
        size_bytes += item.size
        is_encodable = (
            type(item.modified) in (int, float)
            and type(item.content_type) is str
            and item.content_type.isascii()
        )
        if not (item.condition == ANY and item.digest and item.source.rereadable and is_encodable):
            return False
    return size_bytes <= SMALL_MAX_BYTES


class _LookupQueue:
    """A queue of calls that wait to share one balancer request for page locations or page metadata."""

    def __init__(self, make: Callable[[list[ReadCaller]], SharedRead | SharedStat]) -> None:
        self._make = make
        self._waiting: list[ReadCaller] = []
        self._latest_at = inf
        self._sent: list[SharedRead | SharedStat] = []
        self._sent_at = -inf

    def offer(self, reader: ReadCaller) -> None:
        self._waiting.append(reader)
        began = reader.began
        self._latest_at = min(self._latest_at, began + LOOKUP_WAIT_S, began + _WAIT_SHARE * reader.patience_s)

    def wake_at(self) -> float:
        if not self._waiting:
            return inf
        sent = self._sent
        if not sent or not sent[-1].callers:
            return self._waiting[0].began
        may_be_full = sent[-1].is_looking and len(sent) == _LOOKUPS_IN_FLIGHT
        if may_be_full and all(each.is_looking and each.callers for each in sent):
            return self._latest_at
        return min(self._latest_at, self._sent_at + ROUND_S)

    def take(self, now: float) -> list[SharedRead | SharedStat]:
        if now < self.wake_at():
            return []
        groups: list[list[ReadCaller]] = []
        free_names = -1
        for reader in self._waiting:
            if not reader.finished:
                free_names -= len(reader.names)
                if free_names < 0:
                    groups.append([])
                    free_names = LOCATE_MAX_NAMES - len(reader.names)
                groups[-1].append(reader)
        self._waiting.clear()
        self._latest_at, self._sent_at = inf, now
        lookups = [self._make(group) for group in groups]
        self._sent = (self._sent + lookups)[-_LOOKUPS_IN_FLIGHT:]
        return lookups


class Coalescer:
    """Combines the concurrent reads and small writes of one client into shared operations.

    A call's `on_done` callback runs once, from `fail` or from an operation, and must not call back into this
    object. Calls raise TryAgain if the client has too many pending calls or bytes.
    """

    def __init__(self, directory: Directory, new_id: Callable[[], bytes], served: OnServed) -> None:
        self._directory = directory
        self._callers = Callers()
        self._ready: list[SharedOperation[Any]] = []
        self._read = partial(SharedRead, directory, begin=self._ready.append, served=served)
        self._new_id = new_id
        self._reads = _LookupQueue(self._read)
        self._stats = _LookupQueue(partial(SharedStat, directory))
        self._maybe_cached: list[ReadCaller] = []
        self._located: list[tuple[ReadCaller, Page]] = []
        self._write_queue = WriteQueue()
        self._writes: dict[_Kind, PutBatcher[WriteCaller]] = {}

    def get(self, names: list[str], timeout_s: float, now: float, on_done: OnDone) -> Caller:
        """Queue a read of up to LOCATE_MAX_NAMES distinct pages as one consistent snapshot."""
        # A name that cannot be encoded would fail every caller that shares the request.
        check_sendable(names)
        reader = ReadCaller(self._callers, names, timeout_s, now, on_done)
        if self._directory.locations is None:
            self._reads.offer(reader)
        else:
            self._maybe_cached.append(reader)
        return reader

    def get_located(self, page: Page, timeout_s: float, now: float, on_done: OnDone) -> Caller:
        """Queue a read of a page whose servers are already known. It fails if the content is no longer the
        same.

        The balancer is asked for the page's servers only if none of the known ones delivers it.
        """
        reader = ReadCaller(self._callers, [page.name], timeout_s, now, on_done)
        reader.digest = page.digest
        self._located.append((reader, page))
        return reader

    def stat(self, names: list[str], timeout_s: float, now: float, on_done: OnDone) -> Caller:
        """Queue a metadata lookup of up to LOCATE_MAX_NAMES pages. Its result is None for a missing page."""
        check_sendable(names)
        reader = ReadCaller(self._callers, names, timeout_s, now, on_done)
        self._stats.offer(reader)
        return reader

    def put(
        self,
        items: list[PutItem],
        copies: int,
        keep_s: float,
        deadline: float,
        patience_s: float,
        now: float,
        on_done: OnDone,
        is_wanted: Callable[[], bool] | None = None,
    ) -> Caller:
        """Queue an atomic write of small pages, to be batched with others. They must pass `can_share`."""
        writer = WriteCaller(self._callers, items, deadline, patience_s, now, on_done, is_wanted)
        if min(patience_s, deadline - now) < _BATCHING_MIN_TIMEOUT_S:
            self._start_write((copies, keep_s), [writer])
        else:
            writer.on_end = self._write_queue.leave
            self._write_queue.enter(writer, partial(self._enqueue, writer, (copies, keep_s)), now)
        return writer

    def remove(
        self, name: str, timeout_s: float, now: float, on_done: OnDone,
        is_wanted: Callable[[], bool] | None = None,
    ) -> Caller:  # fmt: skip
        """Queue the unconditional removal of a page, to be batched with others. The result is 1 or 0."""
        check_sendable([name])
        items = [PutItem(name, None, 0)]
        writer = WriteCaller(self._callers, items, now + timeout_s, timeout_s, now, on_done, is_wanted)
        self._enqueue(writer, None, now)
        return writer

    def _enqueue(self, writer: WriteCaller, kind: _Kind, now: float) -> None:
        if kind not in self._writes:
            self._writes = {each: batcher for each, batcher in self._writes.items() if not batcher.is_idle}
            self._writes[kind] = PutBatcher()
        self._writes[kind].offer(writer.names, writer.size_bytes, writer, now)

    def _start_write(
        self, kind: _Kind, writers: list[WriteCaller], ended: Callable[[float], None] | None = None
    ) -> None:
        items = [item for writer in writers for item in writer.items]
        arguments = self._directory, max(writer.deadline for writer in writers), self._new_id
        write: SharedWrite
        if kind is None:
            write = SharedRemoval(*arguments, {item.name: ANY for item in items})
        else:
            write = SharedPut(*arguments, items, kind[0], keep_s=kind[1])
        self._ready.append(write.share(writers, partial(self._start_write, kind), ended))

    def leave(self, caller: Caller) -> Operation | None:
        """Cancel a call silently. Return the operation that served it if that is now unused and can stop."""
        operation = caller.operation
        if not caller.finished:
            caller.leave()
        return None if operation is None or operation.callers else operation

    def fail(self, error: DwsError) -> None:
        """Fail all pending calls with `error`. Used when the client is closed."""
        for caller in list(self._callers.open):
            caller.fail(error)

    def wake_at(self) -> float:
        """Return the earliest time at which a queued call should be started."""
        if self._ready or self._maybe_cached or self._located:
            return 0.0
        wake_at = min(self._reads.wake_at(), self._stats.wake_at(), self._write_queue.wake_at())
        for batcher in self._writes.values():
            if len(batcher):
                wake_at = min(wake_at, batcher.wake_at())
        return wake_at

    def due(self, now: float) -> list[Operation]:
        """Combine the queued calls that are due into shared reads and writes, and return those to start."""
        if self._directory.locations is not None:
            self._start_cached_reads(self._directory.locations, now)
        if self._located:
            self._start_located_reads()
        self._write_queue.tick(now)
        for kind, batcher in self._writes.items():
            while batch := batcher.take(now):
                ended = partial(batcher.ended, len(batch))
                if writers := [writer for writer in batch if not writer.finished]:
                    for writer in writers:
                        # All pending writes share one link. A stalled write still hits its idle timeout.
                        writer.deadline += self._callers.size_bytes / SLOW_BYTES_S
                    self._start_write(kind, writers, ended)
                else:
                    ended(now)
        due = [operation for operation in self._ready if operation.callers]
        self._ready.clear()
        return [*due, *self._reads.take(now), *self._stats.take(now)]

    def _start_cached_reads(self, locations: Locations, now: float) -> None:
        """Start the reads whose locations are cached, and queue the others for a lookup."""
        readers: list[ReadCaller] = []
        remembered: dict[str, PageLocation] = {}
        for reader in self._maybe_cached:
            # If the cached locations are stale, all these names must fit in one lookup.
            fits = len(remembered) + len(reader.names) <= LOCATE_MAX_NAMES
            found = locations.find(reader.names, now) if fits else None
            if found is None:
                self._reads.offer(reader)
            elif not reader.finished:
                readers.append(reader)
                remembered.update(zip(reader.names, found, strict=True))
        self._maybe_cached.clear()
        if readers:
            self._ready.append(self._read(readers, remembered=remembered))

    def _start_located_reads(self) -> None:
        """Start one shared read for the queued calls that already know which servers store their page."""
        readers: list[ReadCaller] = []
        located: dict[str, PageLocation] = {}
        for reader, page in self._located:
            if reader.finished:
                continue
            location = page.version, page.size, page.digest, page.list_digest, page.holders
            # One operation reads one version of each page, and all its names must fit in one lookup.
            fits = page.holders and len(located) < LOCATE_MAX_NAMES
            if fits and located.setdefault(page.name, location)[:HOLDERS] == location[:HOLDERS]:
                readers.append(reader)
            else:
                self._reads.offer(reader)
        self._located.clear()
        if readers:
            self._ready.append(self._read(readers, remembered=located))
