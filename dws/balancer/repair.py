"""Pages with too few copies are copied again; and where nothing is missing, others get one more.

What lives here: from where to where, how much at once, and how far it has got.
What must not: what is missing and what is most urgent (shortage.py), copies too
many (surplus.py), open batches (placement.py), how a job travels (jobs.py).

Bounds: repair_jobs orders of repair_job_bytes to and from each server, and
repair_bytes_s in all; spread_bytes_s for pages that are hot or lie too near. An
order that ends makes room for the next at once.
"""

from collections import Counter
from collections.abc import Iterable
from typing import Final

from msgspec import Struct

from dws.balancer.catalog import Catalog
from dws.balancer.decisions import Decisions
from dws.balancer.effects import Ask
from dws.balancer.entries import Entry
from dws.balancer.groups import GroupKey
from dws.balancer.jobs import Orders
from dws.balancer.lanes import Budget, Lane, Queue
from dws.balancer.load import Loads
from dws.balancer.membership import Members
from dws.balancer.pairs import Pairs
from dws.balancer.placement import Placement
from dws.balancer.shortage import Shortage
from dws.config import Config
from dws.effects import Effects, Log, Purpose
from dws.errors import IntegrityError
from dws.limits import MIB
from dws.messages import CopyFailed, Record, RepairStatus, Verify
from dws.places import nearness

#: Pages of one order: what a server takes in with one fsync, and begins anew if it fails.
_JOB_PAGES: Final = 256
#: Groups looked at for the next order: the time of one look, however many servers there are.
_LOOK_MAX: Final = 64
#: Orders made in one go. Each looks at all servers, and lookups wait meanwhile; each report brings more.
_ORDERS_MAX: Final = 16
#: A page that could not be copied is tried alone, after this, doubling up to the second figure.
_RETRY_S: Final = 1.0
_RETRY_MAX_S: Final = 60.0
#: A server that could not store what it was told to copy is not asked again for so long.
_REST_S: Final = 5.0
#: An order without report is given up after this, and a second for each of these bytes.
_PATIENCE_S: Final = 60.0
_PATIENCE_BYTES_S: Final = MIB
VERIFY_TIMEOUT_S: Final = 30.0
VERIFY_BYTES_S: Final = 8 * MIB


class _Job(Struct):
    serial: int
    source: int
    target: int
    pages: dict[str, Entry]
    missing: dict[str, int]  # name → version, until the target reported it
    until: float
    lane: Lane
    tries: bool = False  # two servers that cannot talk, as far as is known, since there are no others

    @property
    def size_bytes(self) -> int:
        return sum(entry.size for entry in self.pages.values())


class SecondLook(Purpose, frozen=True):
    """What a Verify is for: that a source whose bytes were wrong looks at them. What it finds it deals with,
    and reports, by itself; the answer says nothing more."""

    server: int


class _Failure(Struct):
    tries: int
    retry_at: float


class Repair:
    def __init__(
        self,
        catalog: Catalog,
        members: Members,
        loads: Loads,
        orders: Orders,
        pairs: Pairs,
        placement: Placement,
        decisions: Decisions,
        config: Config,
        now: float,
    ) -> None:
        self._catalog = catalog
        self._members = members
        self._loads = loads
        self._orders = orders
        self._pairs = pairs
        self._placement = placement
        self._decisions = decisions
        self._config = config
        urgent = Budget(config.repair_bytes_s, config.repair_job_bytes)
        calm = Budget(config.spread_bytes_s, config.repair_job_bytes)
        self._budgets = urgent, calm
        self._missing = Lane(urgent)
        # Pages that lack no copy and are to have one more: these go in this order, while nothing is missing.
        self.hot = Lane(calm)
        self.too_near = Lane(calm)
        self.uneven = Lane(urgent)
        self.shortage = Shortage(catalog, members, self._missing, config, now)
        self._jobs: dict[int, _Job] = {}
        self._jobs_from: Counter[int] = Counter()
        self._jobs_to: Counter[int] = Counter()
        self._moving: dict[str, int] = {}  # page → the job that copies it
        self._serial = 0
        self._failed: dict[str, _Failure] = {}
        self._resting: dict[int, float] = {}  # server → until when it is no target
        self._polled = now
        self._settling = ""

    @property
    def idle(self) -> bool:
        """Whether nothing is missing that could be copied, nothing of it on the way, and nobody awaited."""
        return not (self._missing.queues or self._missing.jobs or self.shortage.awaited)

    @property
    def _lanes(self) -> tuple[Lane, ...]:
        """Those whose turn it is."""
        return (self._missing,) if self._missing.queues else (self.hot, self.too_near, self.uneven)

    def status(self, now: float) -> RepairStatus:
        self.shortage.count(now)
        missing = [self._catalog.groups[key] for key in self.shortage.missing()]
        left_bytes = sum(group.size_bytes for group in missing)
        lane = self._missing
        pages_s, bytes_s = lane.meter.rates(now)
        settling = f"{self._settling} is still to be compared" if self._settling else ""
        why = settling or lane.why or self.shortage.awaiting(now)
        return RepairStatus(
            missing=sum(group.pages for group in missing),
            missing_bytes=left_bytes,
            moving=sum(len(job.missing) for job in self._jobs.values() if job.lane is lane),
            copied=lane.meter.pages,
            copied_bytes=lane.meter.size_bytes,
            pages_s=pages_s,
            bytes_s=bytes_s,
            left_s=left_bytes / bytes_s if bytes_s else -1.0,
            text=why if missing and not lane.jobs else "",
        )

    # -- the work ------------------------------------------------------------------------------

    def tick(self, now: float) -> Effects:
        effects = self._end_hopeless(now)
        self.shortage.count(now)
        for budget in self._budgets:
            budget.earn(now - self._polled)
        self._polled = now
        self._settling = self.shortage.settling(now)
        if not self._settling:
            effects += self.shortage.review(now)
            at_work = self._jobs or any(lane.queues for lane in self._lanes)
            if self._failed and not at_work and not any(self.shortage.missing()):
                # Lanes are empty for a moment between two looks: what failed lately stays noted.
                long_ago = now - _RETRY_MAX_S
                self._failed = {name: each for name, each in self._failed.items() if each.retry_at > long_ago}
            self._go_on(now)
        return effects

    def _go_on(self, now: float) -> None:
        """Order what may be ordered now."""
        for lane in () if self._settling else self._lanes:
            for _ in range(_ORDERS_MAX):
                if lane.budget.left_bytes <= 0 or (job := self._next_job(lane, now)) is None:
                    break
                self._order(job)

    def _next_job(self, lane: Lane, now: float) -> _Job | None:
        """The next pages, a source and a target for them; None if no server may take more now."""
        queues = lane.queues
        first = len(queues) - 1 - lane.passed
        for index in range(first, max(-1, first - _LOOK_MAX), -1):
            queue = queues[index]
            sources = self._sources(queue.key[1])
            if not sources:
                continue
            names = self.shortage.take_in(queue)
            job = self._fill(lane, queue, names, sources, now)
            if job is not None:
                lane.passed = 0
                return job
            if not names:
                del queues[index]
        # The next look begins behind these, which all wait for a source or a target.
        lane.passed = lane.passed + _LOOK_MAX if first >= _LOOK_MAX else 0
        return None

    def _sources(self, holders: tuple[int, ...]) -> list[int]:
        """Live holders that may be asked for more, best first."""
        out = self._jobs_from
        free = [number for number in self.shortage.live(holders) if out[number] < self._config.repair_jobs]
        by_number, loads = self._members.by_number, self._loads.download
        return sorted(free, key=lambda number: (not by_number[number].sure, out[number], loads[number]))

    def _is_due(self, name: str, key: GroupKey, now: float) -> bool:
        """Whether this page of a queue, which may be old, is still to be copied."""
        if name in self._moving or self._catalog.group_of(name) != key:
            return False
        failure = self._failed.get(name)
        return failure is None or failure.retry_at <= now

    def _fill(
        self, lane: Lane, queue: Queue, names: list[str], sources: list[int], now: float
    ) -> _Job | None:
        """Take pages off the end of a queue, for one target. None if it has no more, or none may take it."""
        key = queue.key
        while names and not self._is_due(names[-1], key, now):
            names.pop()
        if not names:
            return None
        target = self._target(lane, names[-1], queue.to, sources, now)
        if target is None:
            return None
        reached = [source for source in sources if not self._pairs.apart(source, target)]
        by_number = self._members.by_number
        there = by_number[target].place
        sources = sorted(
            reached or sources, key=lambda n: (not by_number[n].sure, -nearness(by_number[n].place, there))
        )
        # Another source each time: whatever is wrong with one may not be with the next.
        failure = self._failed.get(names[-1])
        source = sources[failure.tries % len(sources) if failure else 0]
        room = min(self._loads.bytes_free(target), self._config.repair_job_bytes)
        strays = self._catalog.pictures[target].strays
        pages: dict[str, Entry] = {}
        while names and len(pages) < _JOB_PAGES:
            name = names[-1]
            if self._is_due(name, key, now):
                entry = self._catalog.pages[name]
                # What failed goes alone, so that one bad page holds up no others.
                alone = name in self._failed or (name, entry.version) in strays
                if pages and (alone or entry.size > room):
                    break
                pages[name] = entry
                room -= entry.size
                if name in self._failed:
                    names.pop()
                    break
            names.pop()
        self._serial += 1
        missing = {name: entry.version for name, entry in pages.items()}
        job = _Job(self._serial, source, target, pages, missing, 0.0, lane, not reached)
        job.until = now + _PATIENCE_S + job.size_bytes / _PATIENCE_BYTES_S
        return job

    def _target(self, lane: Lane, name: str, to: int, sources: list[int], now: float) -> int | None:
        """Where one more copy goes: of servers that may take it now `to`, or the farthest from its holders,
        by upload load. Where none of them can talk with a holder, as far as is known, a missing copy is tried
        all the same."""
        entry = self._catalog.pages[name]
        pictures = self._catalog.pictures
        candidates = [
            number
            for number in self._placement.candidates(entry.size)
            # What lies there already and does not count, or is named by a drop, must be gone first.
            if to in (0, number)
            and number not in entry.holders
            and (name, entry.version) not in pictures[number].strays
            and (name, entry.version) not in pictures[number].disowned
            and self._resting.get(number, 0.0) <= now
        ]
        spread, shortage = self._members.spread, self.shortage
        staying = [*shortage.counted(entry.holders), *shortage.awaited.intersection(entry.holders)]
        if lane is self.too_near:
            wanted = shortage.wanted(entry.copies)
            candidates = [number for number in candidates if spread.mends(staying, wanted, number)]
        if not candidates:
            lane.why = f"no server may take a copy of {name}, {entry.size:,} bytes"
            return None
        holders = shortage.live(entry.holders)
        reaching = [number for number in candidates if self._pairs.reaches(number, holders)]
        lane.why = "" if reaching else self._pairs.text({*holders, *candidates})
        # A far server that is busy is waited for, or the page would have to be copied twice.
        candidates = spread.next(staying, reaching or candidates)
        if reaching:
            # One that reaches only busy holders waits for them.
            candidates = [number for number in candidates if self._pairs.reaches(number, sources)]
        elif lane is not self._missing:
            return None
        free = [number for number in candidates if self._jobs_to[number] < self._config.repair_jobs]
        return next(self._placement.by_upload_load(free), None)

    def _count(self, job: _Job, change: int) -> None:
        job.lane.jobs += change
        self._jobs_from[job.source] += change
        self._jobs_to[job.target] += change

    def _order(self, job: _Job) -> None:
        self._jobs[job.serial] = job
        self._moving |= dict.fromkeys(job.missing, job.serial)
        self._count(job, 1)
        job.lane.budget.left_bytes -= job.size_bytes
        self._loads.reserve(job.target, job.size_bytes)
        records = [entry.record(name) for name, entry in job.pages.items()]
        source = self._members.by_number[job.source].ref()
        self._orders.repair(job.target, job.serial, source, records, self._decisions.durable)

    # -- what becomes of it ------------------------------------------------------------------------

    def stored(self, number: int, records: Iterable[Record], now: float) -> None:
        """A server was reported to hold these."""
        if not self._moving:
            return
        for record in records:
            job = self._jobs.get(self._moving.get(record.name, 0))
            if job is None or job.target != number or job.missing.get(record.name) != record.version:
                continue
            del job.missing[record.name], self._moving[record.name]
            self._failed.pop(record.name, None)
            job.lane.meter.add(1, record.size, now)
            if not job.missing:
                self._end(job)
        self._go_on(now)

    def copy_failed(self, number: int, report: CopyFailed, now: float) -> Effects:
        """An order could not be carried out. A source whose bytes are wrong is to look at them itself."""
        job = self._jobs.get(report.job)
        if job is None or job.target != number:
            return []
        name = self._members.by_number[number].name
        effects: Effects = [Log("warning", f"repair on {name} failed, to be tried again: {report.text}")]
        if report.silent and not job.tries and self._pairs.apart(job.source, number):
            # Neither the pages are bad nor the server: others will do.
            self._end(job)
            self.shortage.look_again(now)
            return effects
        if report.code == IntegrityError.code and not report.silent:
            source = self._members.by_number[job.source]
            question = Verify(source.incarnation, list(job.missing.items()))
            timeout_s = VERIFY_TIMEOUT_S + job.size_bytes / VERIFY_BYTES_S
            effects.append(Ask(job.source, question, SecondLook(job.source), timeout_s))
        elif not report.silent:
            self._resting[number] = now + _REST_S
        self._fail(job, now)
        return effects

    def _fail(self, job: _Job, now: float) -> None:
        for name in job.missing:
            tries = self._failed[name].tries + 1 if name in self._failed else 1
            wait_s = min(_RETRY_MAX_S, _RETRY_S * 2.0 ** min(tries - 1, 10))
            self._failed[name] = _Failure(tries, now + wait_s)
        self._end(job)

    def _end(self, job: _Job) -> None:
        """It is done, or of no use any more."""
        del self._jobs[job.serial]
        self._count(job, -1)
        for name in job.missing:
            del self._moving[name]
        self._orders.done(job.target, ("repair", job.serial))

    def _end_hopeless(self, now: float) -> Effects:
        """Orders whose source or target cannot carry them out any more, or not with each other."""
        effects: Effects = []
        for job in list(self._jobs.values()):
            source, target = (self._members.by_number[number] for number in (job.source, job.target))
            is_torn = not job.tries and self._pairs.apart(job.source, job.target)
            if not source.live or not target.live or is_torn:
                self._end(job)
                self.shortage.look_again(now)
            elif now >= job.until:
                effects.append(Log("warning", f"repair on {target.name} from {source.name} took too long"))
                self._fail(job, now)
        return effects

    def check(self) -> None:
        """What is on the way is noted once, and bounds hold."""
        for serial, job in self._jobs.items():
            assert job.missing and all(self._moving[name] == serial for name in job.missing)
        assert len(self._moving) == sum(len(job.missing) for job in self._jobs.values())
        jobs = self._jobs.values()
        for ends in ([job.source for job in jobs], [job.target for job in jobs]) if jobs else ():
            assert all(count <= self._config.repair_jobs for count in Counter(ends).values())
