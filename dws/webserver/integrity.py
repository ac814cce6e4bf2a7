"""A web server's corruption checks: on request, after a bad read, by background scan, and disk probes."""

from collections import Counter, deque
from collections.abc import Callable, Iterable
from typing import Final, assert_never

from msgspec import Struct

from dws.errors import OverBound, TryAgain
from dws.protocol.config import Config
from dws.protocol.effects import Answer, Effects, Purpose
from dws.protocol.limits import VERIFY_MAX_BYTES
from dws.protocol.messages import Error, Record, Verified, Verify
from dws.stores.interface import NOT_THERE, UNREADABLE, WRONG, KeepCursor, OpResult, PageStore
from dws.webserver.events import Inspect, Write
from dws.webserver.readback import Job, Key, Pieces, Readback, Scrubber, parts_of
from dws.webserver.suspect_pages import SuspectCheck, SuspectPages

#: The maximum number of concurrent Verify requests. Each one is limited in size too.
_REQUESTS_MAX: Final = 16
_RETRY_S: Final = 1.0
#: The maximum number of index lookups per step of a Verify request. Each may block the event loop on a disk
#: read, so longer steps would delay heartbeats.
_LOOKUPS_MAX: Final = 32

_VERDICT_TEXT: Final = {WRONG: "corrupt", UNREADABLE: "unreadable"}


class JobsRead(Purpose, frozen=True):
    """The I/O label for verifying pages on disk, on request or because they are suspected to be corrupt."""


class ScrubRead(Purpose, frozen=True):
    """The I/O label for a disk read by the scrubber, the background scan for corrupt pages."""


class SmallRead(Purpose, frozen=True):
    """The I/O label for the periodic read that tests whether the disk is readable."""


class SmallWrite(Purpose, frozen=True):
    """The I/O label for the periodic write that tests whether the disk is writable."""


Inspection = JobsRead | ScrubRead | SmallRead


class _Lookup(Struct):
    """A Verify request whose pages are still being looked up in the store's index."""

    token: int
    requested: list[Key]
    remaining: list[Key]
    records: list[Record] = []


class _Verification(Struct, frozen=True):
    """A running request to check pages for corruption. `held` has those of them that this server stores."""

    token: int
    requested: list[Key]
    held: set[Key]


class Integrity:
    def __init__(
        self, store: PageStore, config: Config, counters: Counter[str], now: float, leader: Callable[[], int]
    ) -> None:
        self.scrubber = Scrubber(store, config, store.place(), now)
        self.suspects = SuspectPages(store, counters, leader)
        self._store = store
        self._counters = counters
        self._every_s = config.disk_check_s
        self._readback = Readback(config.verify_bytes_s, now)
        self._verifying = 0  # Verify requests in progress
        self._lookups: deque[_Lookup] = deque()
        self._check_at = now + config.disk_check_s
        self._probes: set[Purpose] = set()  # tags of the disk probes in progress

    def verify(self, token: int, request: Verify) -> Effects:
        """Queue the requested pages for verification. The reply is sent after all of them were read."""
        if self._verifying >= _REQUESTS_MAX:
            text = f"too many concurrent verify requests (limit: {_REQUESTS_MAX}); retry later"
            return [Answer(token, Error(TryAgain.code, text, _RETRY_S))]
        self._verifying += 1
        return self._look_up(_Lookup(token, request.records, list(dict.fromkeys(request.records))))

    def _look_up(self, lookup: _Lookup) -> Effects:
        """Look up the next batch of a Verify request's pages in the index.

        After the last batch, schedule the disk reads. Reply at once if the request is too large, or if this
        server stores none of its pages.
        """
        keys, lookup.remaining = lookup.remaining[:_LOOKUPS_MAX], lookup.remaining[_LOOKUPS_MAX:]
        lookup.records += filter(None, (self._store.record(*key) for key in keys))
        if lookup.remaining:
            self._lookups.append(lookup)
            return []
        records = lookup.records
        size_bytes = sum(record.size for record in records)
        if len(records) > 1 and size_bytes > VERIFY_MAX_BYTES:
            text = f"verify request is too large: {size_bytes:,} bytes (limit: {VERIFY_MAX_BYTES:,})"
            return [self._answer(lookup.token, Error(OverBound.code, text))]
        if not records:
            return [self._answer(lookup.token, Verified([], []))]
        pieces = Pieces(each for record in records for each in parts_of(record))
        held = {(each.name, each.version) for each in records}
        self._readback.add(Job(_Verification(lookup.token, lookup.requested, held), pieces))
        return []

    def _answer(self, token: int, reply: Verified | Error) -> Answer:
        self._verifying -= 1
        return Answer(token, reply)

    def doubt(self, pages: Iterable[Key], why: str) -> Effects:
        """Schedule checks of pages that were reported as corrupt or missing."""
        return [effect for key in pages for effect in self.suspects.doubt(key, why)]

    def wake_at(self) -> float:
        if self._lookups:
            return 0.0
        waits = (self._readback.wake_at(), self.suspects.wake_at(), self.scrubber.wake_at())
        return min([self._check_at, *(each for each in waits if each is not None)])

    def poll(self, waiting: int, now: float, served: int = 0) -> Effects:
        """Return the disk checks that are due. `Scrubber.next` explains `waiting` and `served`."""
        for job in self.suspects.due(now):
            self._readback.add(job)
        effects = self._look_up(self._lookups.popleft()) if self._lookups else []
        parts = self._readback.next(now)
        if parts:
            effects.append(Inspect(parts, JobsRead()))
        parts = self.scrubber.next(waiting, now, served)
        if parts:
            effects.append(Inspect(parts, ScrubRead()))
        if now >= self._check_at:
            self._check_at = now + self._every_s
            effects += self._check_disk()
        return effects

    def _check_disk(self) -> Effects:
        write = Write("drop", KeepCursor(self.scrubber.cursor), SmallWrite(), 0)
        read = Inspect([], SmallRead())
        # Skip a probe whose previous run has not finished.
        effects: Effects = [each for each in (write, read) if each.tag not in self._probes]
        self._probes = {write.tag, read.tag}
        return effects

    def inspected(self, tag: Inspection, verdicts: list[int], now: float) -> Effects:
        match tag:
            case JobsRead():
                job = self._readback.found(verdicts)
                return self._read(job, now) if job is not None else []
            case ScrubRead():
                return self._scrubbed(verdicts, now)
            case SmallRead():
                self.suspects.is_disk_readable = UNREADABLE not in verdicts
                self._probes.discard(tag)
                return []
        assert_never(tag)

    def _scrubbed(self, verdicts: list[int], now: float) -> Effects:
        effects: Effects = []
        for part, verdict in self.scrubber.found(verdicts):
            why = f"the background scan found it {_VERDICT_TEXT.get(verdict, '')}"
            effects += self.suspects.doubt((part.name, part.version), why, part, verdict, now)
        return effects

    def _read(self, job: Job, now: float) -> Effects:
        match job.tag:
            case _Verification():
                return self._verified(job.tag, job)
            case SuspectCheck():
                return self.suspects.checked(job, now)
        raise AssertionError(f"no such job: {job.tag}")

    def _verified(self, request: _Verification, job: Job) -> Effects:
        good, damaged = [], []
        effects: Effects = []
        # If two failing disks vouched for each other, both servers would give up their copies.
        trusted = request.held.difference(self.suspects.unreadable())
        for index, key in enumerate(request.requested):
            verdict, _ = job.faults.get(key, (0, 0))
            if key in trusted and not verdict:
                good.append(index)
            elif verdict == WRONG:
                damaged.append(index)
            if verdict not in (0, NOT_THERE):
                effects += self.suspects.doubt(key, f"a verify request found it {_VERDICT_TEXT[verdict]}")
        return [self._answer(request.token, Verified(good, damaged)), *effects]

    def written(self, write: SmallWrite, result: OpResult) -> None:
        self._probes.discard(write)
        if result.code:
            self._counters[f"small writes: {result.code}"] += 1

    def statistics(self) -> dict[str, float]:
        """Return the integrity counters for the node's statistics."""
        return {
            "damaged pages set aside": self.suspects.set_aside,
            "pages in doubt": len(self.suspects),
            "scrub rounds": self.scrubber.rounds,
            "scrub parts good": self.scrubber.parts,
            "scrub place": self.scrubber.cursor[0] / 256 if self.scrubber.cursor else 0.0,
        }

    def check(self) -> None:
        assert len(self._lookups) <= self._verifying <= _REQUESTS_MAX
        self.suspects.check()
