"""Rate-limited scheduling of corruption checks: requested checks, and a background scan (the scrubber).

The scrubber scans the whole store repeatedly, to find corruption before a reader does.

Pages are split into parts. A part costs its size plus RECORD_BYTES for the lookup, so that a store of tiny
pages is not read at a million pages per second. One group of parts is in flight at a time. The next starts
when that group has finished and the rate limit allows it.
"""

from collections import deque
from collections.abc import Iterable, Iterator
from math import inf
from typing import Any, Final

from msgspec import Struct

from dws.protocol.config import Config
from dws.protocol.limits import CHUNK_BYTES, KIB, MANIFEST_BUCKETS, MIB
from dws.protocol.messages import Record
from dws.stores.interface import GOOD, PageStore, Part

#: The size of one request to the checker thread: a few milliseconds of work. The rest waits for its turn.
GROUP_BYTES: Final = 2 * MIB
RECORD_BYTES: Final = 4 * KIB

#: A page's name and version.
Key = tuple[str, int]


def parts_of(
    record: Record, step: int = GROUP_BYTES // CHUNK_BYTES, *, doubted: bool = False
) -> Iterator[tuple[Part, int]]:
    """Split a page into ranges of at most `step` chunks to verify. Yield each with its read cost in bytes."""
    last = max(1, -(-record.size // CHUNK_BYTES))
    for chunk in range(0, last, step):
        chunks = min(step, last - chunk)
        size_bytes = min(record.size - chunk * CHUNK_BYTES, chunks * CHUNK_BYTES)
        yield Part(record.name, record.version, chunk, chunks, doubted), size_bytes + RECORD_BYTES


class Pieces:
    """A queue of page ranges to verify, which are taken in groups of up to GROUP_BYTES."""

    def __init__(self, parts: Iterable[tuple[Part, int]]) -> None:
        self._parts = iter(parts)
        self._next = next(self._parts, None)

    @property
    def done(self) -> bool:
        return self._next is None

    def group(self) -> tuple[list[Part], int]:
        """Remove and return the next page ranges to verify (at least one), with their read cost in bytes."""
        assert self._next is not None
        parts: list[Part] = []
        cost = 0
        while self._next is not None and (not parts or cost + self._next[1] <= GROUP_BYTES):
            parts.append(self._next[0])
            cost += self._next[1]
            self._next = next(self._parts, None)
        return parts, cost


class ReadThrottle:
    """A rate limiter in bytes per second that allows no bursts."""

    def __init__(self, bytes_s: float, now: float) -> None:
        self.free_at = now
        self._bytes_s = bytes_s

    def spend(self, cost: int, now: float, share: float = 1.0) -> None:
        self.free_at = now + cost / (self._bytes_s * share)


class Job(Struct):
    """A job that checks pages for corruption."""

    tag: Any  # identifies the job's purpose
    pieces: Pieces
    faults: dict[Key, tuple[int, int]] = {}  # the worst verdict and its chunk index, for each failed page

    def found(self, parts: list[Part], verdicts: list[int]) -> None:
        for part, verdict in zip(parts, verdicts, strict=True):
            if verdict != GOOD:
                key = part.name, part.version
                # WRONG takes priority because it is conclusive. The other verdicts are not.
                self.faults[key] = min(self.faults.get(key, (verdict, part.chunk)), (verdict, part.chunk))


class Readback:
    """A round-robin queue of verification jobs, so that one large page does not delay the others."""

    def __init__(self, bytes_s: float, now: float) -> None:
        self._throttle = ReadThrottle(bytes_s, now)
        self._jobs: deque[Job] = deque()
        self._running: tuple[Job, list[Part]] | None = None

    def __len__(self) -> int:
        return len(self._jobs) + (self._running is not None)

    def add(self, job: Job) -> None:
        """Queue a verification job, which must have at least one page range left to read."""
        self._jobs.append(job)

    def wake_at(self) -> float | None:
        return self._throttle.free_at if self._jobs and self._running is None else None

    def next(self, now: float) -> list[Part]:
        """Return the page ranges to verify now: none while a read is running or the rate limit is reached."""
        if self._running is not None or not self._jobs or now < self._throttle.free_at:
            return []
        job = self._jobs.popleft()
        parts, cost = job.pieces.group()
        self._throttle.spend(cost, now)
        self._running = (job, parts)
        return parts

    def found(self, verdicts: list[int]) -> Job | None:
        """Record the results for the page ranges just verified. Return their job if it is now complete."""
        assert self._running is not None
        (job, parts), self._running = self._running, None
        job.found(parts, verdicts)
        if job.pieces.done:
            return job
        self._jobs.append(job)
        return None


#: The number of records fetched per lookup. It runs on the serving thread, in a fraction of a millisecond.
_RECORDS: Final = 64
#: This many waiting requests make a server busy. Fewer may be just the balancer's probes.
_WAITING: Final = 4
_BUSY_RATE_SHARE: Final = 1 / 8
#: A group is charged at most this much time, so that one stall of the disk does not stop the scan for hours.
_CHARGE_MAX_S: Final = 60.0
#: The default schedule reads for about this long each day, or longer if a pass would take too many days.
_DAILY_S: Final = 3_600.0
_PASS_DAYS_MAX: Final = 28
#: Each page costs at least one access, which takes about this long on a network disk.
_ACCESS_S: Final = 0.005
#: The minimum pause between passes, because scanning an empty store takes no time.
_REST_S: Final = 1.0


class Scrubber:
    """A background scan that verifies every page in the store.

    It scans in record key order, so its cursor stays valid while pages are added and removed. The cursor is
    saved on disk, and passed in as `cursor` to resume after a restart.

    It reads in sessions. A session starts `scrub_interval_s` after the previous one started, but at least a
    second after it ended. It covers the whole store if `scrub_every_s` is set, and otherwise about an hour's
    work. Short sessions, unlike a long rest between passes, need no saved time to survive a restart.

    The rate is at most `scrub_bytes_s`. On a busy server, the scrubber works for only an eighth of the time,
    however slow the disk is. It never stops, so that readers cannot starve it.
    """

    def __init__(self, store: PageStore, config: Config, cursor: bytes, now: float) -> None:
        self.rounds = 0
        """The number of full scans of the store completed since the process started."""
        self.parts = 0
        """The number of page ranges that the background scan found intact."""
        self.cursor = cursor
        """The position of the background scan. All pages before it have been verified in the current scan."""
        self._store = store
        self._config = config
        self._bucket = cursor[0] if cursor else 0
        self._after = cursor[1:]
        self._pieces = Pieces([])
        self._reading: list[Part] = []
        self._began = now
        self._is_resting = True
        self._left_s = 0.0  # how much estimated work the current session may still begin
        self._group_at: float | None = None  # when the last group began, unless a pause has followed it
        self._served = 0
        self._throttle = ReadThrottle(config.scrub_bytes_s, now)

    def wake_at(self) -> float | None:
        if self._reading or not self._config.scrub_bytes_s:
            return None
        return self._began if self._is_resting else self._throttle.free_at

    def next(self, waiting: int, now: float, served: int = 0) -> list[Part]:
        """Return the page ranges to verify now, if any.

        The server counts as busy if client requests are `waiting`, or if its total of `served` pages grows.
        """
        wake_at = self.wake_at()
        if wake_at is None or now < wake_at:
            return []
        if self._is_resting:
            self._is_resting = False
            self._began, self._served = now, served
            self._left_s = self._session_s()
        if self._group_at is not None:
            is_busy = waiting >= _WAITING or served != self._served
            group_at, self._group_at, self._served = self._group_at, None, served
            if is_busy:
                # Charge the elapsed time, because small pages on a slow disk stay below any rate in bytes.
                cost = round(min(now - group_at, _CHARGE_MAX_S) * self._config.scrub_bytes_s)
                self._throttle.spend(cost, group_at, _BUSY_RATE_SHARE)
                return []
        if self._pieces.done and not self._refill():
            self._rest(now)
            return []
        self._reading, cost = self._pieces.group()
        self._throttle.spend(cost, now)
        self._group_at = now
        return self._reading

    def _session_s(self) -> float:
        if self._config.scrub_every_s is not None:
            return inf
        pages, size_bytes, _ = self._store.usage()
        return max(_DAILY_S, self._estimate_s(pages, size_bytes) / _PASS_DAYS_MAX)

    def _estimate_s(self, pages: int, size_bytes: int) -> float:
        """Return about how long an idle server needs to scrub these pages."""
        return pages * _ACCESS_S + size_bytes / self._config.scrub_bytes_s

    def _refill(self) -> bool:
        """Load the next records to scan. Return False at the end of the store or of the session."""
        if self._bucket == MANIFEST_BUCKETS:
            return False
        self.cursor = bytes((self._bucket,)) + self._after if self._bucket or self._after else b""
        while self._bucket < MANIFEST_BUCKETS and self._left_s > 0:
            records, self._after = self._store.manifest(self._bucket, self._after, _RECORDS)
            if not self._after:
                self._bucket += 1
            if records:
                self._left_s -= self._estimate_s(len(records), sum(record.size for record in records))
                self._pieces = Pieces(each for record in records for each in parts_of(record))
                return True
        return False

    def _rest(self, now: float) -> None:
        if self._bucket == MANIFEST_BUCKETS:
            self.rounds += 1
            self.cursor = self._after = b""
            self._bucket = 0
        self._is_resting = True
        self._began = max(now + _REST_S, self._began + self._config.scrub_interval_s)

    def found(self, verdicts: list[int]) -> list[tuple[Part, int]]:
        """Record the results for the page ranges just verified. Return the failed ranges with their results.
        """
        parts, self._reading = self._reading, []
        faults = [pair for pair in zip(parts, verdicts, strict=True) if pair[1] != GOOD]
        self.parts += len(parts) - len(faults)
        return faults
