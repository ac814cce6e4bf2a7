"""Pages read back in pieces, at a bounded rate: what a checker thread is to read next.

What lives here: how pages are cut into parts; a queue of jobs, each some pages, that
take turns; and the scrubber, which walks the whole store again and again, to find
damage before a reader does. What must not: reading (the shell's thread, by
stores/interface.py's PageChecker), and what becomes of a page that is found wrong
(suspects.py).

A part costs its bytes, and RECORD_BYTES for finding them, so that a store of
tiny pages is not read at a million pages a second. One group of parts is on its
way at a time; the next one may go when the first has come back and its cost is
worked off.
"""

from collections import deque
from collections.abc import Iterable, Iterator
from typing import Any, Final

from msgspec import Struct

from dws.config import Config
from dws.limits import CHUNK_BYTES, KIB, MANIFEST_BUCKETS, MIB
from dws.messages import Record
from dws.stores.interface import GOOD, PageStore, Part

#: Read by one order to the thread: a few milliseconds of work.
GROUP_BYTES: Final = 2 * MIB
RECORD_BYTES: Final = 4 * KIB

#: A page: its name and version.
Key = tuple[str, int]


def parts_of(
    record: Record, step: int = GROUP_BYTES // CHUNK_BYTES, *, doubted: bool = False
) -> Iterator[tuple[Part, int]]:
    """A whole page as parts of `step` chunks at most, each with its cost."""
    last = max(1, -(-record.size // CHUNK_BYTES))
    for chunk in range(0, last, step):
        chunks = min(step, last - chunk)
        size_bytes = min(record.size - chunk * CHUNK_BYTES, chunks * CHUNK_BYTES)
        yield Part(record.name, record.version, chunk, chunks, doubted), size_bytes + RECORD_BYTES


class Pieces:
    """Pages, or parts of them with their costs, given out a group at a time."""

    def __init__(self, parts: Iterable[tuple[Part, int]]) -> None:
        self._parts = iter(parts)
        self._next = next(self._parts, None)

    @property
    def done(self) -> bool:
        return self._next is None

    def group(self) -> tuple[list[Part], int]:
        """The next parts, one at least, and their cost."""
        assert self._next is not None
        parts: list[Part] = []
        cost = 0
        while self._next is not None and (not parts or cost + self._next[1] <= GROUP_BYTES):
            parts.append(self._next[0])
            cost += self._next[1]
            self._next = next(self._parts, None)
        return parts, cost


class Pace:
    """So many bytes a second, and nothing saved up."""

    def __init__(self, bytes_s: float, now: float) -> None:
        self.free_at = now
        self._bytes_s = bytes_s

    def spend(self, cost: int, now: float, share: float = 1.0) -> None:
        self.free_at = now + cost / (self._bytes_s * share)


class Job(Struct):
    """tag: what it is for. faults: pages of which some part is not good → (the worst found, its chunk)."""

    tag: Any
    pieces: Pieces
    faults: dict[Key, tuple[int, int]] = {}

    def found(self, parts: list[Part], verdicts: list[int]) -> None:
        for part, verdict in zip(parts, verdicts, strict=True):
            if verdict != GOOD:
                key = part.name, part.version
                # WRONG is certain; the others only say that nothing is proven.
                self.faults[key] = min(self.faults.get(key, (verdict, part.chunk)), (verdict, part.chunk))


class Readback:
    """Jobs that take turns, group by group, so that one large page holds up no other."""

    def __init__(self, bytes_s: float, now: float) -> None:
        self._pace = Pace(bytes_s, now)
        self._jobs: deque[Job] = deque()
        self._running: tuple[Job, list[Part]] | None = None

    def __len__(self) -> int:
        return len(self._jobs) + (self._running is not None)

    def add(self, job: Job) -> None:
        """One without pieces must not come here: it is done."""
        self._jobs.append(job)

    def wake_at(self) -> float | None:
        return self._pace.free_at if self._jobs and self._running is None else None

    def next(self, now: float) -> list[Part]:
        """Parts that are to be read now, if any."""
        if self._running is not None or not self._jobs or now < self._pace.free_at:
            return []
        job = self._jobs.popleft()
        parts, cost = job.pieces.group()
        self._pace.spend(cost, now)
        self._running = (job, parts)
        return parts

    def found(self, verdicts: list[int]) -> Job | None:
        """What was found of the parts given out last. The job, if that was all of it."""
        assert self._running is not None
        (job, parts), self._running = self._running, None
        job.found(parts, verdicts)
        if job.pieces.done:
            return job
        self._jobs.append(job)
        return None


#: Records looked up at once, in the thread that serves: a fraction of a millisecond.
_RECORDS: Final = 64
#: Requests found waiting in one round of the server's loop that make the scrubber yield, and to what share.
_WAITING: Final = 4
_YIELDING: Final = 1 / 8
#: Between two rounds at the least: an empty store is walked in no time.
_REST_S: Final = 1.0


class Scrubber:
    """The walk over the store, in the order of record keys, so that a cursor in it stays one while pages come
    and go. The cursor is kept on disk, and a new life of the server goes on from there.

    A round begins scrub_every_s after the one before began, or a second after that one's end, if this is
    later. Rate: scrub_bytes_s, and an eighth of it while readers wait: they come first, and still must not
    stop it for ever.

    cursor: how far an earlier life had got.
    """

    def __init__(self, store: PageStore, config: Config, cursor: bytes, now: float) -> None:
        self.rounds = 0
        """Walks that were finished, in this life."""
        self.parts = 0
        """Parts of pages found good."""
        self.cursor = cursor
        """How far it has got: what lies before it was read."""
        self._store = store
        self._config = config
        self._bucket = cursor[0] if cursor else 0
        self._after = cursor[1:]
        self._pieces = Pieces([])
        self._reading: list[Part] = []
        self._began = now
        self._is_resting = False
        self._pace = Pace(config.scrub_bytes_s, now)

    def wake_at(self) -> float | None:
        if self._reading or not self._config.scrub_bytes_s:
            return None
        return self._began if self._is_resting else self._pace.free_at

    def next(self, waiting: int, now: float) -> list[Part]:
        """Parts that are to be read now, if any. waiting: requests of readers, as a round found them."""
        wake_at = self.wake_at()
        if wake_at is None or now < wake_at:
            return []
        if self._is_resting:
            self._is_resting = False
            self._began = now
        if self._pieces.done and not self._refill():
            self._rest(now)
            return []
        self._reading, cost = self._pieces.group()
        self._pace.spend(cost, now, _YIELDING if waiting >= _WAITING else 1.0)
        return self._reading

    def _refill(self) -> bool:
        """The next records of the walk; False at its end."""
        if self._bucket == MANIFEST_BUCKETS:
            return False
        self.cursor = bytes((self._bucket,)) + self._after if self._bucket or self._after else b""
        while self._bucket < MANIFEST_BUCKETS:
            records, self._after = self._store.manifest(self._bucket, self._after, _RECORDS)
            if not self._after:
                self._bucket += 1
            if records:
                self._pieces = Pieces(each for record in records for each in parts_of(record))
                return True
        return False

    def _rest(self, now: float) -> None:
        self.rounds += 1
        self.cursor = self._after = b""
        self._bucket = 0
        self._is_resting = True
        self._began = max(now + _REST_S, self._began + self._config.scrub_every_s)

    def found(self, verdicts: list[int]) -> list[tuple[Part, int]]:
        """What was found of the parts given out last: those that are not good."""
        parts, self._reading = self._reading, []
        faults = [pair for pair in zip(parts, verdicts, strict=True) if pair[1] != GOOD]
        self.parts += len(parts) - len(faults)
        return faults
