"""The job queue server: it passes requests to the state machine `Backlog`, and persists the jobs.

The changes of one loop iteration share a commit, and their replies wait for it. If the commit fails, the new
jobs are refused. The other changes are written later, and only retries and receipts wait for them.

Waking a process costs more than a small job. While submissions keep coming and workers are free, the queue
therefore acknowledges each one at once, and sends assignments and results in batches.
"""

import logging
import secrets
import time
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import lru_cache, partial
from itertools import chain, islice
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

import zmq

from patterns.easy.arguments import at_least, seconds
from patterns.easy.backlog import (
    JOBS_MAX_BYTES,
    SERIES_BYTES,
    Backlog,
    Dismiss,
    Effect,
    End,
    Forget,
    Give,
    Refuse,
    Repeat,
    Retry,
    Schedule,
    Warn,
)
from patterns.easy.drain import GRACE_S
from patterns.easy.jobs import protocol
from patterns.easy.jobs.protocol import CONCURRENCY, JOB_BYTES, NO, OK, TRIES, YES, JobOptions
from patterns.easy.keys import Key
from patterns.easy.kinds import Kind
from patterns.easy.listener import Absences, Listener
from patterns.easy.loops import Loop, earliest
from patterns.easy.outcomes import CANCELLED, RESULTS_MAX_BYTES, Finished
from patterns.easy.servers import Server
from patterns.easy.values import method_of, pack, pack_error, unpack
from patterns.errors import LocalError, RemoteError

if TYPE_CHECKING:
    from patterns.easy.journal import JobsFile, StoredJob

_log: Final = logging.getLogger("patterns.easy")

#: The limit on deferred replies: awaited results plus workers' job requests. Further requests get NO.
_DEFERRED_MAX: Final = 1 << 20
#: A reply that lists jobs ends once it has reached one of these sizes.
_PAGE_BYTES: Final = 1 << 20
_PAGE_JOBS: Final = 100
#: A batch of replies ends when submissions pause for this long, or when it is this old.
_PAUSE_S: Final = 0.004
_BATCH_S: Final = 0.02
#: The interval between attempts to write to a failing disk, and that between the log lines about it.
_REWRITE_S: Final = 0.5
_FAILURE_LOG_S: Final = 10.0
_ADDS: Final = (protocol.SUBMIT, protocol.SUBMIT_TRIES, protocol.SUBMIT_OPTIONS, protocol.SUBMIT_PERIODIC)
_REPLACES: Final = (protocol.SUBMIT_NAMED, protocol.REPLACE_PERIODIC)
#: A job in a list: its number, its id, the part of its call that is in memory, and further values.
_Listed = tuple[int, bytes, bytes, list[object]]


class _Reply(NamedTuple):
    """A reply that waits for the next commit. Its body becomes NO if `job` is new and cannot be stored."""

    job: bytes
    send: Callable[[bytes], object]
    body: bytes
    is_receipt: bool = False
    """True if the reply confirms a change, so that it must wait for as long as the disk fails."""


def _unix_time(at: float | None) -> float:
    return 0.0 if at is None else time.time() + at - time.monotonic()


@lru_cache(maxsize=16)
def _tasks_in(frame: bytes) -> frozenset[str]:
    match unpack(frame):
        case [list(names), *_] if all(isinstance(name, str) for name in names):
            return frozenset(names)
    raise RemoteError("malformed list of task names")


def _running_in(frame: memoryview) -> dict[bytes, float]:
    match unpack(frame):
        case [_, bytes(running), *_]:
            return protocol.unpack_running(running)
    raise RemoteError("malformed list of running jobs")


class _QueueIO:
    """The I/O layer of a JobQueue: its socket, and the optional SQLite file that persists its jobs."""

    def __init__(self, endpoint: str, path: "str | Path | None", backlog: Backlog) -> None:
        self.endpoint = endpoint
        self._path = path
        self._backlog = backlog
        self._journal: JobsFile | None = None
        self._started_at = time.monotonic()
        self._router: Listener
        self._absences: Absences
        # Tokens of deferred replies: each worker's job requests, and the producers waiting for each job.
        self._job_requests: dict[bytes, deque[int]] = {}
        self._waiting: dict[bytes, dict[bytes, int]] = {}
        self._workers: set[bytes] = set()
        # Each worker's traceback for the report that follows it.
        self._tracebacks: dict[bytes, str] = {}
        self._acknowledgements: list[_Reply] = []
        self._outbox: list[_Reply] = []
        self._receipts: deque[_Reply] = deque(maxlen=_DEFERRED_MAX)
        # What the file lacks: the new jobs with their calls, and the jobs whose state has changed.
        self._new: dict[bytes, tuple[bytes, JobOptions, bytes]] = {}
        self._changed: set[bytes] = set()
        self._pause_at = self._batch_ends_at = 0.0
        # The time of the next attempt to write, while the disk fails.
        self._rewrite_at: float | None = None
        self._log_at = 0.0

    def open(self, loop: Loop) -> None:
        self._drain = loop.drain
        self._router = Listener(
            loop, self.endpoint, self._on_request, _DEFERRED_MAX, Kind.QUEUE, heard=self._backlog.note_traffic
        )
        self.endpoint = self._router.socket.getsockopt_string(zmq.LAST_ENDPOINT)
        self._absences = Absences(loop, self._router, self._peers, self._forget)
        if self._path is not None:
            from patterns.easy.journal import JobsFile  # only processes with a journal load SQLite

            self._journal = JobsFile(self._path)
            self._restore(self._journal.rows(), self._journal.running)

    def tick(self, now: float) -> None:
        effects = self._backlog.tick(now, awaited=self._waiting, dirty=self._changed)
        if any(isinstance(effect, Dismiss) for effect in effects):
            _log.warning(
                "a worker was silent for lost_after_s, so its jobs without a time limit will run again; "
                "raise that setting if a task can hold the GIL for so long"
            )
        self._apply(effects)
        self._absences.tick(now)
        self._commit_and_reply(now)

    def wake_at(self) -> float | None:
        if self._outbox:
            return self._pause_at
        return earliest(self._backlog.wake_at(), self._absences.wake_at(), self._rewrite_at)

    def end(self) -> None:
        if self._journal is not None:
            self._journal.close()

    def _commit_and_reply(self, now: float) -> None:
        # A single job, which causes up to two replies, has nothing to wait for.
        is_batch = now < self._batch_ends_at and len(self._backlog) + len(self._outbox) > 2
        may_wait = is_batch and not (self._backlog.has_queued_jobs() or self._drain.has_begun)
        outbox, self._acknowledgements = self._acknowledgements, []
        if may_wait and not outbox and now < self._pause_at:
            return
        keeps_waiting = may_wait and bool(outbox)
        refused = self._commit(now, only_new=keeps_waiting)
        if outbox:
            self._pause_at = time.monotonic() + _PAUSE_S
        if refused or not keeps_waiting:
            outbox += self._outbox
            self._outbox, self._batch_ends_at = [], now + _BATCH_S
        if self._rewrite_at is not None:
            self._receipts += (each for each in outbox if each.is_receipt and each.job not in refused)
            outbox = [each for each in outbox if not each.is_receipt or each.job in refused]
        elif self._receipts:
            outbox += self._receipts
            self._receipts.clear()
        for job, send, body, _ in outbox:
            send(NO if job in refused else body)

    def _commit(self, now: float, *, only_new: bool) -> Collection[bytes]:
        """Write the changes to the file, if any, and return the new jobs that could not be stored."""
        journal, backlog = self._journal, self._backlog
        if journal is None:
            self._changed.clear()
            return ()
        if now < (self._rewrite_at or 0.0) and not self._new:
            return ()
        new, self._new = self._new, {}
        was_running = journal.running
        try:
            with journal.transaction():
                for job, (call, options, run) in new.items():
                    start_at = _unix_time(progress.due_at) if (progress := backlog.progress(job)) else 0.0
                    schedule = options.schedule or ()
                    journal.add(job, call, options.tries, start_at, options.time_limit_s, run, *schedule)
                if only_new:
                    return ()
                for job in self._changed:
                    self._write_state(journal, job)
                journal.set_running(backlog.running())
        except OSError as error:
            journal.running, self._rewrite_at = was_running, None if new else now + _REWRITE_S
            self._log_failure(error)
            for job, (_, _, run) in new.items():
                backlog.discard(job)
                self._notify(job, NO)
                if run != job:  # it has replaced a job, which is still in the file
                    self._restore(journal.rows(job), ())
            if new:
                self._commit(now, only_new=False)  # the other changes may fit
            return new
        self._changed.clear()
        self._rewrite_at = None
        return ()

    def _write_state(self, journal: "JobsFile", job: bytes) -> None:
        if each := self._backlog.finished(job):
            journal.end(job, each.outcome, each.number, None if each.call else b"", each.traceback)
        elif progress := self._backlog.progress(job):
            journal.set_progress(job, progress.failures, progress.workers_lost, _unix_time(progress.due_at))
        else:
            journal.forget(job)

    def _call(self, job: bytes, in_memory: bytes) -> bytes:
        """Return a job's whole call, given the part that the backlog has, or b"" if it cannot be read."""
        if self._journal is None:
            return in_memory
        if job in self._new:
            return self._new[job][0]
        try:
            with self._journal.transaction():
                return b"".join(row.call for row in self._journal.rows(job))
        except OSError as error:
            self._log_failure(error)
            return b""

    def _log_failure(self, error: OSError) -> None:
        if (now := time.monotonic()) >= self._log_at:
            self._log_at = now + _FAILURE_LOG_S
            _log.error("cannot use %s: %s; jobs that cannot be stored are refused", self._path, error)

    def _restore(self, rows: "Iterable[StoredJob]", running: Collection[bytes]) -> None:
        finished = {}
        for row in rows:
            if row.outcome is not None:
                details = row.call, row.tries, row.time_limit_s, row.traceback
                finished[row.id] = Finished(row.outcome, row.number, row.run, *details)
                continue
            self._backlog.restore(
                row.id, row.call, None, time.monotonic(), row.tries, delay_s=row.start_at - time.time(),
                time_limit_s=row.time_limit_s, was_running=row.id in running, run=row.run,
                failures=row.failures, workers_lost=row.workers_lost,
                schedule=Schedule(row.every_s, row.offset_s) if row.every_s else None,
            )  # fmt: skip
        for job in sorted(finished, key=lambda job: finished[job].number):
            self._backlog.restore_finished(job, finished[job])

    def _peers(self) -> Iterable[bytes]:
        return chain(self._workers, *self._waiting.values())

    def _on_request(self, peer: bytes, frame: bytes, body: memoryview, _data: object) -> None:
        now = time.monotonic()
        kind, rest = bytes(body[:1]), body[1:]
        job = bytes(rest[:JOB_BYTES])
        if kind in (protocol.ASK, protocol.RESULT):
            room = CONCURRENCY.unpack_from(rest)[0] if kind == protocol.ASK else 0
            tasks = _tasks_in(bytes(rest[CONCURRENCY.size :])) if kind == protocol.ASK else None
            try:
                token = self._router.replier.defer(peer, frame)
            except RemoteError:
                self._router.reply(peer, frame, NO)
                return
            if kind == protocol.ASK:
                self._workers.add(peer)
                self._job_requests.setdefault(peer, deque()).append(token)
                self._apply(self._backlog.asks(peer, max(1, room), now, tasks))
            else:
                self._wait(peer, job, token)
            return
        answer = self._answer(peer, kind, rest, now)
        is_receipt = kind in (protocol.DONE, protocol.CANCEL)
        reply = _Reply(job, partial(self._router.reply, peer, frame), answer, is_receipt)
        # The reply to a replacement must not overtake the outcome of the job that it has replaced.
        (self._acknowledgements if kind in _ADDS else self._outbox).append(reply)
        if kind not in _ADDS and kind != protocol.DONE:
            self._batch_ends_at = now

    def _answer(self, peer: bytes, kind: bytes, payload: memoryview, now: float) -> bytes:
        """Handle a request whose reply is not deferred, and return that reply."""
        backlog, job = self._backlog, bytes(payload[:JOB_BYTES])
        match kind:
            case _ if kind in _ADDS or kind in _REPLACES:
                call, options = protocol.unpack_submit(kind, payload[JOB_BYTES:])
                if not self._store(job, call, options, now, may_replace=kind in _REPLACES):
                    return NO
                return YES if kind == protocol.SUBMIT else OK
            case protocol.REQUEUE:
                return self._requeue(job, now)
            case protocol.FAILURES | protocol.WAITING:
                number = int.from_bytes(payload[: protocol.NUMBER_BYTES])
                jobs = self._failures(number) if kind == protocol.FAILURES else self._queued(number, now)
                return self._page(jobs)
            case protocol.HAS_FILE if self._journal is not None:
                return OK
            case protocol.LOOK_UP:
                return backlog.outcome(job) or (OK if job in backlog else NO)
            case protocol.CANCEL:
                self._apply(backlog.cancel(job, now))
                return OK if backlog.outcome(job) == CANCELLED else NO
            case protocol.LENGTH:
                return len(backlog).to_bytes(8)
            case protocol.RESUBMITTING if self._journal is None:
                backlog.expect_resubmissions(self._started_at)
            case protocol.TRACEBACK if peer in self._workers:
                self._tracebacks[peer] = str(payload[-protocol.TRACEBACK_MAX_BYTES :], errors="ignore")
            case protocol.DONE:
                traceback = self._tracebacks.pop(peer, "")
                self._apply(backlog.reported(peer, job, bytes(payload[JOB_BYTES:]), now, traceback))
            case protocol.BEAT:
                self._apply(backlog.heard(peer, now, _tasks_in(bytes(payload)), _running_in(payload)))
                self._workers.add(peer)
                return YES + b"".join(backlog.take_aborted(peer))
            case protocol.LEAVE:
                self._apply(backlog.leaves(peer, now))
                self._workers.add(peer)
        return YES

    def _store(self, job: bytes, call: bytes, options: JobOptions, now: float, *, may_replace: bool) -> bool:
        """Add a job, if new, to the queue and its optional SQLite file. Return False if the queue is full."""
        backlog = self._backlog
        tries, delay_s, time_limit_s, parent, schedule = options
        if not backlog.accepts(job, may_replace=may_replace):
            return True
        if schedule is not None:
            delay_s += (schedule.offset_s - time.time() - delay_s) % schedule.every_s
        try:
            effects = backlog.add(
                job, call, now, tries, delay_s=delay_s, time_limit_s=time_limit_s, parent=parent,
                may_replace=may_replace, schedule=schedule,
            )  # fmt: skip
        except LocalError:
            return False
        if self._journal is not None:
            self._new[job] = call, options, backlog.run_id(job)
        self._apply(effects)
        return True

    def _requeue(self, job: bytes, now: float) -> bytes:
        finished = self._backlog.finished(job)
        if finished is None or not finished.call:
            # An unfinished job counts as requeued, because a producer repeats a request whose reply was lost.
            return OK if finished is None and job in self._backlog else protocol.NOT_FAILED
        options = JobOptions(finished.tries, time_limit_s=finished.time_limit_s)
        call = self._call(job, finished.call)
        return OK if call and self._store(job, call, options, now, may_replace=True) else NO

    def _failures(self, before: int) -> Iterator[_Listed]:
        for job, each in self._backlog.failures(before):
            yield each.number, job, each.call, [each.outcome, each.traceback]

    def _queued(self, after: int, now: float) -> Iterator[_Listed]:
        for job, number, call, schedule, progress in self._backlog.waiting(after):
            delay_s = max(0.0, (progress.due_at or now) - now)
            yield number, job, call, [progress.failures, delay_s, schedule.every_s if schedule else None]

    def _page(self, jobs: Iterator[_Listed]) -> bytes:
        reply = bytearray(protocol.WITH_CALLS)
        for number, job, in_memory, details in islice(jobs, _PAGE_JOBS):
            # Older releases did not keep the calls of failed jobs.
            reply += pack([number, job, method_of(in_memory) if in_memory else "", *details])
            call = self._call(job, in_memory)
            reply += pack([call if len(call) <= protocol.LISTED_CALL_MAX_BYTES else b""])
            if len(reply) >= _PAGE_BYTES:
                break
        return bytes(reply)

    def _wait(self, peer: bytes, job: bytes, token: int) -> None:
        outcome = self._backlog.outcome(job)
        if outcome is not None or job not in self._backlog:
            self._resolve(token, outcome or NO, job)
            return
        waiting = self._waiting.setdefault(job, {})
        if peer in waiting:
            self._resolve(waiting[peer], NO)
        waiting[peer] = token

    def _apply(self, effects: list[Effect]) -> None:
        for effect in effects:
            match effect:
                case Give(worker, run, call):
                    self._give(worker, run, call)
                case Dismiss(worker):
                    for token in self._job_requests.pop(worker, ()):
                        self._resolve(token, NO)
                    if self._journal is not None:
                        self._changed |= self._journal.running  # their counts of lost workers
                case Retry(job, outcome):
                    self._changed.add(job)
                    self._notify(job, protocol.TRIED + outcome)
                case End(job, outcome):
                    self._changed.add(job)
                    self._notify(job, outcome)
                case Forget(job):
                    self._changed.add(job)
                case Repeat(job, call, tries, time_limit_s):
                    self._changed.add(job)
                    self._repeat(job, call, JobOptions(tries, time_limit_s=time_limit_s))
                case Refuse(job, task, outcome):
                    _log.warning("job %s failed, because no worker offered its task %r", job.hex(), task)
                    self._apply([End(job, outcome)])
                case Warn(text):
                    _log.warning("%s", text)

    def _give(self, worker: bytes, run: bytes, in_memory: bytes) -> None:
        job, tries = self._backlog.job_id(run), self._backlog.tries(run)
        token = self._job_requests[worker].popleft()
        if call := self._call(job, in_memory):
            option = b"" if tries is None else protocol.WITH_TRIES + TRIES.pack(tries)
            self._resolve(token, run + option + call, job)
        else:
            self._resolve(token, NO)
            error = pack_error(OSError(f"the queue cannot read the job from {self._path}"))
            self._apply(self._backlog.reported(worker, run, error, time.monotonic()))

    def _repeat(self, periodic: bytes, in_memory: bytes, options: JobOptions) -> None:
        def report(answer: bytes) -> None:
            if answer == NO:
                problem = "the queue is full, or cannot use its file"
                _log.warning("skipped a run of the periodic task %r: %s", method_of(in_memory), problem)

        job = periodic[:SERIES_BYTES] + secrets.token_bytes(JOB_BYTES - SERIES_BYTES)
        call = self._call(periodic, in_memory)
        is_added = call and self._store(job, call, options, time.monotonic(), may_replace=False)
        self._outbox.append(_Reply(job, report, OK if is_added else NO))

    def _notify(self, job: bytes, body: bytes) -> None:
        for token in self._waiting.pop(job, {}).values():
            self._resolve(token, body, job)

    def _resolve(self, token: int, body: bytes, job: bytes = b"") -> None:
        self._outbox.append(_Reply(job, partial(self._send_deferred, token), body))

    def _send_deferred(self, token: int, body: bytes) -> None:
        self._absences.send(*self._router.replier.resolve(token, body))

    def _forget(self, peer: bytes) -> None:
        """Clean up after a disconnected worker or producer. If it reconnects, it counts as a new one."""
        for job, waiting in list(self._waiting.items()):
            if peer in waiting:
                self._router.replier.resolve(waiting.pop(peer), NO)
            if not waiting:
                del self._waiting[job]
        if peer in self._workers:
            self._workers.remove(peer)
            self._tracebacks.pop(peer, None)
            self._apply(self._backlog.gone(peer, time.monotonic()))


class JobQueue(Server):
    """A server that queues jobs from producers and assigns them to workers.

    Args:
        path: An optional SQLite file that persists the jobs across restarts.
        jobs_max: The maximum number of unfinished jobs that are due. Delayed jobs, and jobs whose task no
            worker offers, are counted separately.
        jobs_max_bytes: The total size of the unfinished jobs in a queue without a file. Jobs that are
            submitted by running tasks may double it.
        results_max: How many results are kept, and separately how many failed jobs.
        results_max_bytes: The total size of the kept results, and separately that of the failed jobs.
        tries_max: The maximum number of attempts per job.
        retry_after_s: The first retry delay, which doubles after each failure.
        lost_after_s: A worker is considered dead after this much silence. A killed one is noticed at once.
            A worker is also silent while one of its tasks holds the GIL. A queue that restarts from its file
            waits this long for the workers of the jobs that were running.
        overflow_max: How far jobs that are submitted by running tasks may exceed `jobs_max`.
        grace_s: How long a closing queue waits for the jobs and results that are in transit.
    """

    def __init__(
        self,
        endpoint: str,
        path: "str | Path | None" = None,
        *,
        jobs_max: int = 10_000,
        jobs_max_bytes: int = JOBS_MAX_BYTES,
        results_max: int = 10_000,
        results_max_bytes: int = RESULTS_MAX_BYTES,
        tries_max: int = 10,
        retry_after_s: float = 1.0,
        lost_after_s: float = 10.0,
        overflow_max: int = 30_000,
        grace_s: float = GRACE_S,
        key: Key = None,
        accept_strangers: bool = False,
    ) -> None:
        make_backlog = partial(
            Backlog,
            at_least("jobs_max", jobs_max, 1),
            at_least("results_max", results_max, 1),
            at_least("tries_max", tries_max, 1),
            seconds("retry_after_s", retry_after_s),
            seconds("lost_after_s", lost_after_s),
            at_least("overflow_max", overflow_max, 0),
            at_least("results_max_bytes", results_max_bytes, 1),
            at_least("jobs_max_bytes", jobs_max_bytes, 1),
            has_file=path is not None,
        )
        super().__init__(
            endpoint, lambda address: _QueueIO(address, path, make_backlog()), key, grace_s, accept_strangers
        )
