"""Schedules replica copies: first for under-replicated pages, then for hot, misplaced or rebalanced pages.

Each server is the source of at most repair_jobs jobs and the target of as many, of up to repair_job_bytes
each. The total rate is limited to repair_bytes_s, or spread_bytes_s for hot and misplaced pages. When a job
finishes, the next one starts immediately. Copies leave the servers' headroom to uploads.
"""

from collections import Counter
from collections.abc import Iterable
from itertools import islice
from typing import Final

from msgspec import Struct

from dws.balancer.core.commit_queue import CommitQueue
from dws.balancer.core.events import Ask
from dws.balancer.core.jobs import JobDispatcher
from dws.balancer.members.load import LoadTracker
from dws.balancer.members.membership import Members
from dws.balancer.members.partitions import Partitions
from dws.balancer.replication.under_replicated import Budget, CopyQueue, QueueItem, ReplicaCounts
from dws.balancer.requests.placement import Placement
from dws.catalog.catalog import Catalog
from dws.catalog.entries import PageEntry, kept_key, name_in
from dws.catalog.placement_groups import CONFIG_COPIES, EVERYWHERE, GroupKey
from dws.errors import IntegrityError
from dws.protocol.config import Config
from dws.protocol.effects import Effects, Log, Purpose
from dws.protocol.limits import MIB
from dws.protocol.messages import CopyFailed, Record, RepairStatus, Verify
from dws.protocol.names import CONFIG_PREFIX
from dws.protocol.places import nearness

#: The maximum pages per job. A server stores them with one fsync, and a failed job is repeated as a whole.
_JOB_PAGES: Final = 256
#: A job gets this many pages even if the catalog's disk is slow.
_JOB_MIN_PAGES: Final = 16
#: The maximum queue items examined to find the next copy job, so the time is independent of cluster size.
_LOOK_MAX: Final = 64
#: The most urgent groups whose next pages are read ahead, so that jobs are large even on a slow disk.
_LISTED_AHEAD: Final = 4
#: The maximum jobs created at once. Each scans all servers while lookups wait. Each report triggers more.
_ORDERS_MAX: Final = 16
#: The initial and maximum retry delay for a page that failed to copy. It is retried in a job of its own.
_RETRY_S: Final = 1.0
_RETRY_MAX_S: Final = 60.0
#: The most pages whose failures are remembered. The oldest are forgotten first.
_FAILED_MAX: Final = 20_000
#: How long a server is not used as a target after it failed to store a copy.
_BACKOFF_S: Final = 5.0
#: A job times out after this long, plus one second for every _JOB_TIMEOUT_BYTES_S bytes.
_JOB_TIMEOUT_S: Final = 60.0
_JOB_TIMEOUT_BYTES_S: Final = MIB
VERIFY_TIMEOUT_S: Final = 30.0
VERIFY_BYTES_S: Final = 8 * MIB


class _Job(Struct):
    serial: int
    source: int
    target: int
    pages: dict[str, PageEntry]
    missing: dict[str, int]  # catalog key → version, for pages that the target has not reported yet
    until: float
    queue: CopyQueue
    tries: bool = False  # source and target seem partitioned, but there is no alternative

    @property
    def size_bytes(self) -> int:
        return sum(entry.size for entry in self.pages.values())


class SecondLook(Purpose, frozen=True):
    """Identifies a request that a web server verify pages that arrived corrupt when copied from it. The
    server handles and reports any corruption itself, so the reply is ignored."""

    server: int


class _Failure(Struct):
    tries: int
    retry_at: float


class Repair:
    def __init__(
        self,
        catalog: Catalog,
        members: Members,
        loads: LoadTracker,
        dispatcher: JobDispatcher,
        partitions: Partitions,
        placement: Placement,
        decisions: CommitQueue,
        config: Config,
        now: float,
    ) -> None:
        self._catalog = catalog
        self._members = members
        self._loads = loads
        self._dispatcher = dispatcher
        self._partitions = partitions
        self._placement = placement
        self._decisions = decisions
        self._config = config
        urgent = Budget(config.repair_bytes_s, config.repair_job_bytes)
        background = Budget(config.spread_bytes_s, config.repair_job_bytes)
        self._budgets = urgent, background
        self._missing = CopyQueue(urgent)
        self._everywhere = CopyQueue(urgent)  # configuration records and guards, for every server
        # Queues for extra replicas. They are served in this order, and only while no replica is missing.
        self.hot = CopyQueue(background)
        self.too_near = CopyQueue(background)
        self.uneven = CopyQueue(urgent)
        self.replicas = ReplicaCounts(catalog, members, self._missing, self._everywhere, config, now)
        self._jobs: dict[int, _Job] = {}
        self._jobs_from: Counter[int] = Counter()
        self._jobs_to: Counter[int] = Counter()
        self._bytes_to: Counter[int] = Counter()
        self._ended: dict[int, tuple[float, int]] = {}  # server → a heartbeat's time, and bytes copied since
        self._moving: dict[str, int] = {}  # page → serial number of the job that copies it
        self._serial = 0
        self._failed: dict[str, _Failure] = {}
        self._backoff_until: dict[int, float] = {}  # server → time until which it is not used as a target
        self._polled = now
        self._settling = ""

    @property
    def idle(self) -> bool:
        """True if no repair is queued, running, or postponed in the hope that an offline server returns."""
        return not (self._missing.pending or self._missing.jobs or self.replicas.awaited)

    @property
    def _queues(self) -> tuple[CopyQueue, ...]:
        """The copy queues that may be served now, in order of priority."""
        rest = (self._missing,) if self._missing.pending else (self.hot, self.too_near, self.uneven)
        return self._everywhere, *rest

    def status(self, now: float) -> RepairStatus:
        self.replicas.count(now)
        missing = [self._catalog.groups[key] for key in self.replicas.missing()]
        left_bytes = sum(group.size_bytes for group in missing)
        queue = self._missing
        pages_s, bytes_s = queue.meter.rates(now)
        settling = f"{self._settling} is still syncing, or has just failed" if self._settling else ""
        why = settling or queue.why or self.replicas.awaiting(now)
        return RepairStatus(
            missing=sum(group.pages for group in missing),
            missing_bytes=left_bytes,
            moving=sum(len(job.missing) for job in self._jobs.values() if job.queue is queue),
            copied=queue.meter.pages,
            copied_bytes=queue.meter.size_bytes,
            pages_s=pages_s,
            bytes_s=bytes_s,
            left_s=left_bytes / bytes_s if bytes_s else -1.0,
            text=why if missing and not queue.jobs else "",
            lacks_space=queue.lacks_space and bool(missing and queue.pending) and not queue.jobs,
        )

    def tick(self, now: float) -> Effects:
        effects = self._cancel_stuck(now)
        self.replicas.count(now)
        for budget in self._budgets:
            budget.earn(now - self._polled)
        self._polled = now
        self._settling = self.replicas.settling(now)
        if not self._settling:
            effects += self.replicas.review(now)
            at_work = self._jobs or any(queue.pending for queue in self._queues)
            if self._failed and not at_work and not any(self.replicas.missing()):
                # Queues are briefly empty between two scans, so keep the recent failures.
                long_ago = now - _RETRY_MAX_S
                self._failed = {name: each for name, each in self._failed.items() if each.retry_at > long_ago}
            self._start_jobs(now)
            for item in self._missing.pending[-_LISTED_AHEAD:]:
                if item.scan and not self._catalog.is_slow():
                    item.scan.list_ahead()
        return effects

    def _start_jobs(self, now: float) -> None:
        for queue in () if self._settling else self._queues:
            for _ in range(_ORDERS_MAX):
                if queue.budget.left_bytes <= 0 or (job := self._next_job(queue, now)) is None:
                    break
                self._start(job)
                if self._catalog.is_slow():
                    return

    def _next_job(self, queue: CopyQueue, now: float) -> _Job | None:
        """Return the next copy job for a queue, or None if no job can start now."""
        pending = queue.pending
        first = len(pending) - 1 - queue.passed
        for index in range(first, max(-1, first - _LOOK_MAX), -1):
            item = pending[index]
            sources = self._sources(item.key.holders)
            if not sources:
                continue
            names = self.replicas.names_of(item)
            job = self._fill(queue, item, names, sources, now)
            if job is not None:
                queue.passed = 0
                return job
            if not names and not item.has_unlisted_pages:
                del pending[index]
        # All of these are waiting for a source or a target, so the next search starts after them.
        queue.passed = queue.passed + _LOOK_MAX if first >= _LOOK_MAX else 0
        return None

    def _sources(self, holders: tuple[int, ...]) -> list[int]:
        """Return the live servers among `holders` that have capacity to send another copy, best first."""
        out = self._jobs_from
        free = [number for number in self.replicas.live(holders) if out[number] < self._config.repair_jobs]
        by_number, loads = self._members.by_number, self._loads.download
        return sorted(free, key=lambda number: (not by_number[number].preferred, out[number], loads[number]))

    def _is_due(self, name: str, key: GroupKey, now: float) -> bool:
        """Return True if a queued page still needs copying and is not waiting for a retry delay."""
        if name in self._moving or self._catalog.group_of(name) != key:
            return False
        failure = self._failed.get(name)
        return failure is None or failure.retry_at <= now

    def _fill(
        self, queue: CopyQueue, item: QueueItem, names: list[str], sources: list[int], now: float
    ) -> _Job | None:
        """Build a copy job for pages from the end of `names`, or return None if none can be copied now."""
        key = item.key
        while names and not self._is_due(names[-1], key, now):
            names.pop()
        if not names:
            return None
        target = self._target(queue, names[-1], item, sources, now)
        if target is None:
            if queue is self._missing and queue.lacks_space and len(names) > 1:
                names.pop()  # smaller pages may still fit, and the next scan lists this one again
            return None
        reached = [source for source in sources if not self._partitions.is_blocked(source, target)]
        by_number = self._members.by_number
        there = by_number[target].place
        sources = sorted(
            reached or sources,
            key=lambda n: (not by_number[n].preferred, -nearness(by_number[n].place, there)),
        )
        # Rotate the source on each retry, in case the failure is specific to one source.
        failure = self._failed.get(names[-1])
        source = sources[failure.tries % len(sources) if failure else 0]
        free_bytes = self._config.repair_job_bytes
        if key.copies != CONFIG_COPIES:
            free_bytes = min(free_bytes, self._loads.bytes_free(target), self._room_bytes(queue, key, target))
        strays = self._catalog.inventories[target].strays
        pages: dict[str, PageEntry] = {}
        while names and len(pages) < _JOB_PAGES:
            if len(pages) >= _JOB_MIN_PAGES and self._catalog.is_slow():
                break
            name = names[-1]
            if self._is_due(name, key, now):
                entry = self._catalog.pages[name]
                # A page that failed before gets its own job, so that one bad page does not delay others.
                alone = name in self._failed or (name_in(name), entry.version) in strays
                if pages and (alone or entry.size > free_bytes):
                    break
                pages[name] = entry
                free_bytes -= entry.size
                if name in self._failed:
                    names.pop()
                    break
            names.pop()
        self._serial += 1
        missing = {name: entry.version for name, entry in pages.items()}
        job = _Job(self._serial, source, target, pages, missing, 0.0, queue, not reached)
        job.until = now + _JOB_TIMEOUT_S + job.size_bytes / _JOB_TIMEOUT_BYTES_S
        return job

    def _room_bytes(self, queue: CopyQueue, group: GroupKey, number: int) -> int:
        """Return how much of a group's pages may be copied to a server."""
        # The cluster's own records, and pages that only failing or leaving servers have, precede uploads.
        if group.copies in EVERYWHERE or not self.replicas.found(group.holders):
            return self._loads.space(number).free_bytes
        # A reservation ends after two heartbeats, but a job can take longer, so copies are counted here.
        copied_bytes = self._bytes_to[number] + self._ended_bytes(number)
        space = self._loads.space(number, with_pending=False).after(copied_bytes)
        if queue is self._missing:
            return space.repair_room_bytes(self.replicas.queued_bytes)
        return space.spare_bytes

    def _ended_bytes(self, number: int) -> int:
        """Return the size of the jobs to a server that have ended since its last heartbeat."""
        beat_at, size_bytes = self._ended.get(number, (0.0, 0))
        return size_bytes if beat_at == self._loads.servers[number].beat_at else 0

    def _lacking_space(self, queue: CopyQueue, group: GroupKey, size_bytes: int) -> set[int]:
        """Return the servers that could take a copy of a page in this group if they had more space."""
        takers = (it.number for it in self._members.by_id.values() if it.accepts_writes)
        others = (number for number in takers if number not in group.holders)
        return {number for number in others if self._room_bytes(queue, group, number) < size_bytes}

    def _target(
        self, queue: CopyQueue, key: str, item: QueueItem, sources: list[int], now: float
    ) -> int | None:
        """Choose the server for a new replica of a page, or return None if none is available.

        The choice is `item.to` if given, otherwise the least loaded of the servers farthest from the existing
        replicas. If none can reach a replica, one is tried anyway, but only if the page needs repair.
        """
        entry, name = self._catalog.pages[key], name_in(key)
        inventories, is_config = self._catalog.inventories, name.startswith(CONFIG_PREFIX)
        short = set() if is_config else self._lacking_space(queue, item.key, entry.size)
        candidates = [
            number
            for number in self._placement.candidates(entry.size, with_reserve=is_config)
            # A stray or disowned replica on the server must be deleted first.
            if item.to in (0, number)
            and number not in short
            and number not in entry.holders
            and (name, entry.version) not in inventories[number].strays
            and (name, entry.version) not in inventories[number].disowned
            and self._backoff_until.get(number, 0.0) <= now
        ]
        domains, replicas = self._members.domains, self.replicas
        staying = [*replicas.counted(entry.holders), *replicas.awaited.intersection(entry.holders)]
        if queue is self.too_near:
            wanted = replicas.wanted(entry.copies)
            candidates = [number for number in candidates if domains.improves(staying, wanted, number)]
        queue.lacks_space = bool(short) and not candidates
        if not candidates:
            queue.why = f"no server can accept a copy of {name} ({entry.size:,} bytes)"
            if short:
                queue.why += " and still have space for uploads"
            return None
        holders = replicas.live(entry.holders)
        reaching = [number for number in candidates if self._partitions.reaches(number, holders)]
        queue.why = "" if reaching else self._partitions.text({*holders, *candidates})
        # Wait for a busy server in a better failure domain, or the page would have to be copied twice.
        candidates = domains.next(staying, reaching or candidates)
        if reaching:
            # A target that can reach only busy holders waits for them.
            candidates = [number for number in candidates if self._partitions.reaches(number, sources)]
        elif queue is not self._missing:
            return None
        free = [number for number in candidates if self._jobs_to[number] < self._config.repair_jobs]
        return next(self._placement.by_upload_load(free), None)

    def copying_to(self, number: int) -> list[tuple[str, int]]:
        """Return the page versions that are being copied to a server."""
        jobs = (job for job in self._jobs.values() if job.target == number)
        return [(name_in(key), version) for job in jobs for key, version in job.missing.items()]

    def _count(self, job: _Job, change: int) -> None:
        job.queue.jobs += change
        self._jobs_from[job.source] += change
        self._jobs_to[job.target] += change
        self._bytes_to[job.target] += change * job.size_bytes

    def _start(self, job: _Job) -> None:
        self._jobs[job.serial] = job
        self._moving |= dict.fromkeys(job.missing, job.serial)
        self._count(job, 1)
        job.queue.budget.left_bytes -= job.size_bytes
        self._loads.reserve(job.target, job.size_bytes)
        records = [entry.record(name_in(key)) for key, entry in job.pages.items()]
        source = self._members.by_number[job.source].ref()
        self._dispatcher.repair(job.target, job.serial, source, records, self._decisions.durable)

    def stored(self, number: int, records: Iterable[Record], now: float) -> None:
        """Update the running copy jobs with the records that a server has reported storing."""
        if not self._moving:
            return
        for record in records:
            # A version may have become kept, or current again, since its job began.
            for key in (record.name, kept_key(record.name, record.version)):
                job = self._jobs.get(self._moving.get(key, 0))
                if job is None or job.target != number or job.missing.get(key) != record.version:
                    continue
                del job.missing[key], self._moving[key]
                self._failed.pop(key, None)
                job.queue.meter.add(1, record.size, now)
                if not job.missing:
                    self._end(job)
        self._start_jobs(now)

    def copy_failed(self, number: int, report: CopyFailed, now: float) -> Effects:
        """Handle a failed copy job. If the data was corrupt, ask the source to verify its replicas."""
        job = self._jobs.get(report.job)
        if job is None or job.target != number:
            return []
        name = self._members.by_number[number].name
        effects: Effects = [Log("warning", f"repair on {name} failed and will be retried: {report.text}")]
        if report.silent and not job.tries and self._partitions.is_blocked(job.source, number):
            # The cause is a partition, not the pages or the server, so retry with other servers at once.
            self._end(job)
            self.replicas.look_again(now)
            return effects
        if report.code == IntegrityError.code and not report.silent:
            source = self._members.by_number[job.source]
            request = Verify(source.incarnation, [(name_in(key), it) for key, it in job.missing.items()])
            timeout_s = VERIFY_TIMEOUT_S + job.size_bytes / VERIFY_BYTES_S
            effects.append(Ask(job.source, request, SecondLook(job.source), timeout_s))
        elif not report.silent:
            self._backoff_until[number] = now + _BACKOFF_S
        self._fail(job, now)
        return effects

    def _fail(self, job: _Job, now: float) -> None:
        for name in job.missing:
            tries = self._failed[name].tries + 1 if name in self._failed else 1
            wait_s = min(_RETRY_MAX_S, _RETRY_S * 2.0 ** min(tries - 1, 10))
            self._failed[name] = _Failure(tries, now + wait_s)
        for name in list(islice(self._failed, max(0, len(self._failed) - _FAILED_MAX))):
            del self._failed[name]
        self._end(job)

    def _end(self, job: _Job) -> None:
        del self._jobs[job.serial]
        self._count(job, -1)
        ended_bytes = self._ended_bytes(job.target) + job.size_bytes
        self._ended[job.target] = self._loads.servers[job.target].beat_at, ended_bytes
        for name in job.missing:
            del self._moving[name]
        self._dispatcher.done(job.target, ("repair", job.serial))

    def _cancel_stuck(self, now: float) -> Effects:
        """Cancel jobs that timed out, or whose source and target are not both live and connected."""
        effects: Effects = []
        for job in list(self._jobs.values()):
            source, target = (self._members.by_number[number] for number in (job.source, job.target))
            is_partitioned = not job.tries and self._partitions.is_blocked(job.source, job.target)
            if not source.live or not target.live or is_partitioned:
                self._end(job)
                self.replicas.look_again(now)
            elif now >= job.until:
                effects.append(Log("warning", f"repair on {target.name} from {source.name} timed out"))
                self._fail(job, now)
        return effects

    def check(self) -> None:
        """Assert that each page in flight belongs to exactly one job, and that the job limits hold."""
        for serial, job in self._jobs.items():
            assert job.missing and all(self._moving[name] == serial for name in job.missing)
        assert len(self._moving) == sum(len(job.missing) for job in self._jobs.values())
        jobs = self._jobs.values()
        for ends in ([job.source for job in jobs], [job.target for job in jobs]) if jobs else ():
            assert all(count <= self._config.repair_jobs for count in Counter(ends).values())
