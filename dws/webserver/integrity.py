"""What a web server does to know that its disk is right: on request, on suspicion, and by itself.

What lives here: Verify and its answer, where findings are reported, the scrubber's
turns, and the small write and read that show that the disk works. What must not:
how a doubt becomes a certainty (suspects.py), the walk and the order
of jobs (readback.py), reading.
"""

from collections import Counter
from collections.abc import Iterable
from typing import Final, assert_never

from msgspec import Struct

from dws.config import Config
from dws.effects import Answer, Effects, Purpose
from dws.errors import OverBound, TryAgain
from dws.limits import VERIFY_MAX_BYTES
from dws.messages import Error, Verified, Verify
from dws.stores.interface import NOT_THERE, UNREADABLE, WRONG, KeepCursor, OpResult, PageStore
from dws.webserver.effects import Inspect, Write
from dws.webserver.readback import Job, Key, Pieces, Readback, Scrubber, parts_of
from dws.webserver.suspects import Look, Suspects

#: Requests to verify that are worked on at once; the bytes of each are bounded.
_REQUESTS_MAX: Final = 16
_RETRY_S: Final = 1.0

_WHAT: Final = {WRONG: "wrong bytes", UNREADABLE: "unreadable"}


class JobsRead(Purpose, frozen=True):
    """Parts are read for a job of Readback."""


class ScrubRead(Purpose, frozen=True):
    """Parts are read that the scrubber has come to."""


class SmallRead(Purpose, frozen=True):
    """The disk shows that it can be read."""


class SmallWrite(Purpose, frozen=True):
    """The disk shows that it can be written."""


Inspection = JobsRead | ScrubRead | SmallRead


class _Verification(Struct, frozen=True):
    """A request to verify. held: those of the pages asked for that are held, and so read."""

    token: int
    asked: list[Key]
    held: set[Key]


class Integrity:
    def __init__(self, store: PageStore, config: Config, counters: Counter[str], now: float) -> None:
        self.scrubber = Scrubber(store, config, store.place(), now)
        self.suspects = Suspects(store, counters)
        self._store = store
        self._counters = counters
        self._every_s = config.disk_check_s
        self._readback = Readback(config.verify_bytes_s, now)
        self._verifying = 0  # requests that are worked on
        self._check_at = now + config.disk_check_s
        self._owed: set[Purpose] = set()  # small reads and writes that are not back yet

    # -- what others ask ------------------------------------------------------------------------

    def verify(self, token: int, request: Verify) -> Effects:
        """Have records read again; answered when all of them were."""
        if self._verifying >= _REQUESTS_MAX:
            text = f"{_REQUESTS_MAX} requests to verify are worked on, the bound"
            return [Answer(token, Error(TryAgain.code, text, _RETRY_S))]
        found = [self._store.record(*key) for key in dict.fromkeys(request.records)]
        records = [record for record in found if record is not None]
        size_bytes = sum(record.size for record in records)
        if len(records) > 1 and size_bytes > VERIFY_MAX_BYTES:
            text = f"{size_bytes:,} bytes to verify at once, over the bound of {VERIFY_MAX_BYTES:,}"
            return [Answer(token, Error(OverBound.code, text))]
        if not records:
            return [Answer(token, Verified([], []))]
        self._verifying += 1
        pieces = Pieces(each for record in records for each in parts_of(record))
        held = {(each.name, each.version) for each in records}
        self._readback.add(Job(_Verification(token, request.records, held), pieces))
        return []

    def doubt(self, pages: Iterable[Key], why: str) -> Effects:
        """Somebody met wrong bytes of these pages, or none."""
        return [effect for key in pages for effect in self.suspects.doubt(key, why)]

    # -- time -----------------------------------------------------------------------------------

    def wake_at(self) -> float:
        waits = (self._readback.wake_at(), self.suspects.wake_at(), self.scrubber.wake_at())
        return min([self._check_at, *(each for each in waits if each is not None)])

    def poll(self, waiting: int, now: float) -> Effects:
        """What is to be read now. waiting: requests of readers, as a round of the loop found them."""
        for job in self.suspects.due(now):
            self._readback.add(job)
        effects: Effects = []
        parts = self._readback.next(now)
        if parts:
            effects.append(Inspect(parts, JobsRead()))
        parts = self.scrubber.next(waiting, now)
        if parts:
            effects.append(Inspect(parts, ScrubRead()))
        if now >= self._check_at:
            self._check_at = now + self._every_s
            effects += self._check_disk()
        return effects

    def _check_disk(self) -> Effects:
        """A small write and a small read, unless the last ones are not back yet."""
        write = Write("drop", KeepCursor(self.scrubber.cursor), SmallWrite(), 0)
        read = Inspect([], SmallRead())
        effects: Effects = [each for each in (write, read) if each.tag not in self._owed]
        self._owed = {write.tag, read.tag}
        return effects

    # -- what was found ---------------------------------------------------------------------------

    def inspected(self, tag: Inspection, verdicts: list[int], now: float) -> Effects:
        match tag:
            case JobsRead():
                job = self._readback.found(verdicts)
                return self._read(job, now) if job is not None else []
            case ScrubRead():
                return self._scrubbed(verdicts, now)
            case SmallRead():
                self._owed.discard(tag)
                return []
        assert_never(tag)

    def _scrubbed(self, verdicts: list[int], now: float) -> Effects:
        effects: Effects = []
        for part, verdict in self.scrubber.found(verdicts):
            why = f"the scrubber found it: {_WHAT.get(verdict, '')}"
            effects += self.suspects.doubt((part.name, part.version), why, part, verdict, now)
        return effects

    def _read(self, job: Job, now: float) -> Effects:
        """All parts of a job were read."""
        match job.tag:
            case _Verification():
                return self._verified(job.tag, job)
            case Look():
                return self.suspects.looked(job, now)
        raise AssertionError(f"no such job: {job.tag}")

    def _verified(self, request: _Verification, job: Job) -> Effects:
        self._verifying -= 1
        good, damaged = [], []
        effects: Effects = []
        for index, key in enumerate(request.asked):
            verdict, _ = job.faults.get(key, (0, 0))
            if key in request.held and not verdict:
                good.append(index)
            elif verdict == WRONG:
                damaged.append(index)
            if verdict not in (0, NOT_THERE):
                effects += self.suspects.doubt(key, f"a request to verify it found it: {_WHAT[verdict]}")
        return [Answer(request.token, Verified(good, damaged)), *effects]

    def written(self, write: SmallWrite, result: OpResult) -> None:
        self._owed.discard(write)
        if result.code:
            self._counters[f"small writes: {result.code}"] += 1

    def figures(self) -> dict[str, float]:
        """For a look at the counters."""
        return {
            "damaged pages set aside": self.suspects.set_aside,
            "pages in doubt": len(self.suspects),
            "scrub rounds": self.scrubber.rounds,
            "scrub parts good": self.scrubber.parts,
            "scrub place": self.scrubber.cursor[0] / 256 if self.scrubber.cursor else 0.0,
        }

    def check(self) -> None:
        assert 0 <= self._verifying <= _REQUESTS_MAX
        self.suspects.check()
