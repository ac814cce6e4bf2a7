"""The job queue server: it passes requests to the state machine `Backlog`, and persists the jobs."""

import logging
import time
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Final

import zmq

from patterns.easy.arguments import at_least, seconds
from patterns.easy.backlog import Backlog, Dismiss, Effect, End, Forget, Give, Refuse, Retry, Warn
from patterns.easy.drain import GRACE_S
from patterns.easy.jobs import protocol
from patterns.easy.jobs.protocol import CONCURRENCY, JOB_BYTES, NO, OK, TRIES, YES, JobOptions
from patterns.easy.keys import Key
from patterns.easy.kinds import Kind
from patterns.easy.listener import Absences, Listener
from patterns.easy.loops import Loop, earliest
from patterns.easy.outcomes import CANCELLED, RESULTS_MAX_BYTES, Finished
from patterns.easy.servers import Server
from patterns.easy.values import method_of, pack, unpack
from patterns.errors import RemoteError

if TYPE_CHECKING:
    from patterns.easy.journal import JobsFile

_log: Final = logging.getLogger("patterns.easy")

#: The limit on deferred replies: awaited results plus workers' job requests. Further requests get NO.
_DEFERRED_MAX: Final = 1 << 20
#: A reply that lists failed jobs ends once it has reached this size.
_PAGE_BYTES: Final = 1 << 20


def _tasks_in(frame: memoryview) -> frozenset[str]:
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
        # Replies are held back until the changes that they report are on disk.
        self._outbox: list[Callable[[], object]] = []

    def open(self, loop: Loop) -> None:
        self._router = Listener(
            loop, self.endpoint, self._on_request, _DEFERRED_MAX, Kind.QUEUE, heard=self._backlog.note_traffic
        )
        self.endpoint = self._router.socket.getsockopt_string(zmq.LAST_ENDPOINT)
        self._absences = Absences(loop, self._router, self._peers, self._forget)
        if self._path is not None:
            from patterns.easy.journal import JobsFile  # only processes with a journal load SQLite

            self._journal = JobsFile(self._path)
            self._restore(self._journal)

    def tick(self, now: float) -> None:
        effects = self._backlog.tick(now, awaited=self._waiting)
        if any(isinstance(effect, Dismiss) for effect in effects):
            _log.warning(
                "a worker was silent for lost_after_s, so its jobs without a time limit will run again; "
                "raise that setting if a task can hold the GIL for so long"
            )
        self._apply(effects)
        self._absences.tick(now)
        if self._journal is not None:
            self._journal.set_running(self._backlog.running())
            self._journal.commit()
        outbox, self._outbox = self._outbox, []
        for send in outbox:
            send()

    def wake_at(self) -> float | None:
        if self._outbox:
            return 0.0
        return earliest(self._backlog.wake_at(), self._absences.wake_at())

    def end(self) -> None:
        if self._journal is not None:
            self._journal.close()

    def _restore(self, journal: "JobsFile") -> None:
        finished = {}
        for row in journal.rows():
            if row.outcome is not None:
                details = row.call, row.tries, row.time_limit_s, row.traceback
                finished[row.id] = Finished(row.outcome, row.number, row.run, *details)
                continue
            self._backlog.restore(
                row.id, row.call, None, time.monotonic(), row.tries, delay_s=row.start_at - time.time(),
                time_limit_s=row.time_limit_s, was_running=row.id in journal.running, run=row.run,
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
            tasks = _tasks_in(rest[CONCURRENCY.size :]) if kind == protocol.ASK else None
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
        self._outbox.append(partial(self._router.reply, peer, frame, answer))

    def _answer(self, peer: bytes, kind: bytes, payload: memoryview, now: float) -> bytes:
        """Handle a request whose reply is not deferred, and return that reply."""
        backlog, job = self._backlog, bytes(payload[:JOB_BYTES])
        match kind:
            case protocol.SUBMIT | protocol.SUBMIT_TRIES | protocol.SUBMIT_OPTIONS | protocol.SUBMIT_NAMED:
                call, options = protocol.unpack_submit(kind, payload[JOB_BYTES:])
                if not self._store(job, call, options, now, may_replace=kind == protocol.SUBMIT_NAMED):
                    return NO
                return YES if kind == protocol.SUBMIT else OK
            case protocol.REQUEUE:
                return self._requeue(job, now)
            case protocol.FAILURES:
                return self._failures(int.from_bytes(payload[: protocol.NUMBER_BYTES]))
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
                self._apply(backlog.heard(peer, now, _tasks_in(payload), _running_in(payload)))
                self._workers.add(peer)
                return YES + b"".join(backlog.take_aborted(peer))
            case protocol.LEAVE:
                self._apply(backlog.leaves(peer, now))
                self._workers.add(peer)
        return YES

    def _store(self, job: bytes, call: bytes, options: JobOptions, now: float, *, may_replace: bool) -> bool:
        """Add a job, if new, to the queue and its optional SQLite file. Return False if the queue is full."""
        backlog = self._backlog
        tries, delay_s, time_limit_s, parent = options
        if not backlog.accepts(job, may_replace=may_replace):
            return True
        if not backlog.has_room(parent, method_of(call), is_delayed=delay_s > 0):
            return False
        effects = backlog.add(
            job, call, now, tries, delay_s=delay_s, time_limit_s=time_limit_s, parent=parent,
            may_replace=may_replace,
        )  # fmt: skip
        self._apply(effects)
        if self._journal is not None:
            start_at = time.time() + delay_s if delay_s else 0.0
            self._journal.add(job, call, tries, start_at, time_limit_s, backlog.run_id(job))
        return True

    def _requeue(self, job: bytes, now: float) -> bytes:
        finished = self._backlog.finished(job)
        if finished is None or not finished.call:
            # An unfinished job counts as requeued, because a producer repeats a request whose reply was lost.
            return OK if finished is None and job in self._backlog else protocol.NOT_FAILED
        options = JobOptions(finished.tries, time_limit_s=finished.time_limit_s)
        return OK if self._store(job, finished.call, options, now, may_replace=True) else NO

    def _failures(self, before: int) -> bytes:
        reply = bytearray(OK)
        for job, each in self._backlog.failures(before):
            # Older releases did not keep the calls of failed jobs.
            task = method_of(each.call) if each.call else ""
            reply += pack([each.number, job, task, each.outcome, each.traceback])
            if len(reply) >= _PAGE_BYTES:
                break
        return bytes(reply)

    def _wait(self, peer: bytes, job: bytes, token: int) -> None:
        outcome = self._backlog.outcome(job)
        if outcome is not None or job not in self._backlog:
            self._resolve(token, outcome or NO)
            return
        waiting = self._waiting.setdefault(job, {})
        if peer in waiting:
            self._resolve(waiting[peer], NO)
        waiting[peer] = token

    def _apply(self, effects: list[Effect]) -> None:
        for effect in effects:
            match effect:
                case Give(worker, job, call):
                    tries = self._backlog.tries(job)
                    option = b"" if tries is None else protocol.WITH_TRIES + TRIES.pack(tries)
                    self._resolve(self._job_requests[worker].popleft(), job + option + call)
                case Dismiss(worker):
                    for token in self._job_requests.pop(worker, ()):
                        self._resolve(token, NO)
                case Retry(job, outcome):
                    for token in self._waiting.pop(job, {}).values():
                        self._resolve(token, protocol.TRIED + outcome)
                case End(job, outcome):
                    # A later effect may already have pushed the job out of the backlog.
                    if self._journal is not None and (each := self._backlog.finished(job)):
                        self._journal.end(job, outcome, each.number, each.call, each.traceback)
                    for token in self._waiting.pop(job, {}).values():
                        self._resolve(token, outcome)
                case Forget(job):
                    if self._journal is not None:
                        self._journal.forget(job)
                case Refuse(job, task, outcome):
                    _log.warning("job %s failed, because no worker offered its task %r", job.hex(), task)
                    self._apply([End(job, outcome)])
                case Warn(text):
                    _log.warning("%s", text)

    def _resolve(self, token: int, body: bytes) -> None:
        peer, frame = self._router.replier.resolve(token, body)
        self._outbox.append(partial(self._absences.send, peer, frame))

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
        )
        super().__init__(
            endpoint, lambda address: _QueueIO(address, path, make_backlog()), key, grace_s, accept_strangers
        )
