"""A distributed job queue: producers submit jobs, and workers, which may crash, run them.

    JobQueue("tcp://*:5556", "jobs.sqlite").run()

    worker = Worker("tcp://queue:5556")          # start any number of workers, at any time

    @worker.task
    def square(number):
        return number * number

    worker.run()

    with Producer("tcp://queue:5556") as producer:
        print(producer.submit("square", 7).result())

Guarantees
  - Once `submit` returns, the job will run even if a worker or the producer crashes. It also survives a
    restart of the queue, if the queue has a file or the producer is still running.
  - A job that raises is retried with exponential backoff, and producers log the exception. After the last
    attempt, or if the task raises GiveUp, `result` raises HandlerError.
  - A job goes to a worker that has its task. If there are workers but none ever had the task, `result` raises
    HandlerError within two seconds. If the task's workers have left but others remain, the job waits ten
    minutes for one to return.
  - Jobs submitted under the same name (`submit_as`) are one job, whatever the producer and the arguments.
  - When the queue is full, `submit` waits for space and eventually raises TimeoutError.
A job may run more than once, because a worker may die just before reporting it, so jobs must be idempotent.
Only the last `results_max` results are kept. A task that never returns occupies its thread forever.

Built on `patterns/easy/backlog.py` and `patterns/heartbeat.py`.
"""

import asyncio
import hashlib
import logging
import secrets
import struct
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator
from concurrent.futures import Future
from functools import partial
from itertools import chain
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Self, TypeAlias, TypeVar, overload

import zmq

from patterns.easy.arguments import at_least, seconds, to_connect
from patterns.easy.backlog import Backlog, Dismiss, Effect, End, Forget, Give, Refuse, Retry
from patterns.easy.handlers import Crew, Handlers, TaskHost, ThreadHost
from patterns.easy.keys import Key, keys_of
from patterns.easy.kinds import Kind
from patterns.easy.links import Absences, Links, Promise, bound, earliest
from patterns.easy.loops import AsyncioLoop, Loop, ThreadLoop
from patterns.easy.results import RESULT_S, AsyncJob, Job, finished, finished_async
from patterns.easy.servers import Server
from patterns.easy.values import HandlerError, Value, method_of, pack, pack_call, unpack, unpack_outcome
from patterns.errors import RemoteError
from patterns.zeromq.service import Service as Router

if TYPE_CHECKING:
    from patterns.easy.journal import JobsFile

_log: Final = logging.getLogger("patterns.easy")

#: Request types: the first byte of a request.
_SUBMIT: Final = b"s"
"""A request to add a job to the queue. Payload: job id, encoded function call. Reply: _YES, or _NO if the
queue is full."""
_SUBMIT_TRIES: Final = b"S"
"""A producer's request to queue a job that has its own limit on attempts. Payload: job id, u16 limit, call.
Reply: _KEPT if stored, _NO if the queue is full. Older queues ignore this request type and reply _YES."""
_RESULT: Final = b"r"
"""A producer's request for a job's result. Payload: job id. Reply: the result or error once the job has
finished, _TRIED plus the error if an attempt failed and will be retried, or _NO if the job is unknown."""
_ASK: Final = b"a"
"""A worker's request for a job. Payload: u16 worker concurrency, task names, _WANTS_TRIES. Reply: job id and
call once available, or _NO to request again. If the job has its own limit on attempts, _WITH_TRIES and the
u16 limit precede the call. Older workers omit _WANTS_TRIES and do not receive the limit."""
_DONE: Final = b"d"
"""A worker's report that it has run a job. Payload: job id, encoded result or error. Reply: _YES."""
_BEAT: Final = b"b"
"""A worker's heartbeat. Payload: the worker's task names, which older workers omit. Reply: _YES."""

_YES: Final = b"y"
_KEPT: Final = b"Y"
_NO: Final = b""
#: No outcome starts with this byte.
_TRIED: Final = b"t"
_WANTS_TRIES: Final = "tries"
#: No call begins with this byte.
_WITH_TRIES: Final = b"n"
_ROOM: Final = struct.Struct(">H")
_TRIES: Final = struct.Struct(">H")
_TRIES_MAX: Final = 0xFFFF
_JOB_BYTES: Final = 16

#: The limit on deferred replies: awaited results plus workers' job requests. Further requests get _NO.
_DEFERRED_MAX: Final = 1 << 20
_BEAT_S: Final = 0.5
#: The delay before a producer retries a full queue.
_RESUBMIT_S: Final = 0.2

Task = TypeVar("Task", bound=Callable[..., Any])
_Task: TypeAlias = str | Callable[..., Value]
_AsyncTask: TypeAlias = Callable[..., Coroutine[Any, Any, Value]]


def _tasks_in(frame: memoryview) -> frozenset[str] | None:
    match unpack(frame):
        case []:
            return None
        case [list(names), *_] if all(isinstance(name, str) for name in names):
            return frozenset(names)
    raise RemoteError("malformed list of task names")


class _QueueIO:
    """The I/O layer of a JobQueue: its socket, and the optional SQLite file that persists its jobs."""

    def __init__(self, endpoint: str, path: "str | Path | None", backlog: Backlog) -> None:
        self.endpoint = endpoint
        self._path = path
        self._backlog = backlog
        self._journal: JobsFile | None = None
        self._router: Router
        self._absences: Absences
        # Tokens of deferred replies: each worker's job requests, and the producers waiting for each job.
        self._job_requests: dict[bytes, deque[int]] = {}
        self._waiting: dict[bytes, dict[bytes, int]] = {}
        self._workers_wanting_tries: set[bytes] = set()
        # Replies are held back until the changes that they report are on disk.
        self._outbox: list[Callable[[], object]] = []

    def open(self, loop: Loop) -> None:
        self._router = bound(loop, self.endpoint, self._on_request, _DEFERRED_MAX, Kind.QUEUE)
        self.endpoint = self._router.socket.getsockopt_string(zmq.LAST_ENDPOINT)
        self._absences = Absences(loop, self._router, self._peers, self._forget)
        if self._path is not None:
            from patterns.easy.journal import JobsFile  # only processes with a journal load SQLite

            self._journal = JobsFile(self._path)
            for job, call, outcome, tries in self._journal.jobs():
                self._backlog.restore(job, call, outcome, time.monotonic(), tries)

    def tick(self, now: float) -> None:
        self._apply(self._backlog.tick(now, awaited=self._waiting))
        self._absences.tick(now)
        if self._journal is not None:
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

    def _peers(self) -> Iterable[bytes]:
        return chain(self._job_requests, *self._waiting.values())

    def _on_request(self, peer: bytes, frame: bytes, body: memoryview, _data: object) -> None:
        now = time.monotonic()
        kind, rest = bytes(body[:1]), body[1:]
        job = bytes(rest[:_JOB_BYTES])
        if kind in (_ASK, _RESULT):
            room = _ROOM.unpack_from(rest)[0] if kind == _ASK else 0
            tasks = _tasks_in(rest[_ROOM.size :]) if kind == _ASK else None
            try:
                token = self._router.replier.defer(peer, frame)
            except RemoteError:
                self._router.reply(peer, frame, _NO)
                return
            if kind == _ASK:
                self._job_requests.setdefault(peer, deque()).append(token)
                if _WANTS_TRIES in unpack(rest[_ROOM.size :]):
                    self._workers_wanting_tries.add(peer)
                self._apply(self._backlog.asks(peer, max(1, room), now, tasks))
            else:
                self._wait(peer, job, token)
            return
        answer = _YES
        if kind == _SUBMIT:
            answer = _YES if self._store(job, bytes(rest[_JOB_BYTES:]), None, now) else _NO
        elif kind == _SUBMIT_TRIES:
            (tries,) = _TRIES.unpack_from(rest, _JOB_BYTES)
            answer = _KEPT if self._store(job, bytes(rest[_JOB_BYTES + _TRIES.size :]), tries, now) else _NO
        elif kind == _DONE:
            self._apply(self._backlog.reported(peer, job, bytes(rest[_JOB_BYTES:]), now))
        elif kind == _BEAT:
            self._apply(self._backlog.heard(peer, now, _tasks_in(rest)))
            self._job_requests.setdefault(peer, deque())  # so that its disconnect is detected
        self._outbox.append(partial(self._router.reply, peer, frame, answer))

    def _store(self, job: bytes, call: bytes, tries: int | None, now: float) -> bool:
        """Add a job, if new, to the queue and its optional SQLite file. Return False if the queue is full."""
        if job not in self._backlog and self._backlog.has_room():
            self._apply(self._backlog.add(job, call, now, tries))
            if self._journal is not None:
                self._journal.add(job, call, tries)
        return job in self._backlog

    def _wait(self, peer: bytes, job: bytes, token: int) -> None:
        outcome = self._backlog.outcome(job)
        if outcome is not None or job not in self._backlog:
            self._resolve(token, outcome or _NO)
            return
        waiting = self._waiting.setdefault(job, {})
        if peer in waiting:
            self._resolve(waiting[peer], _NO)
        waiting[peer] = token

    def _apply(self, effects: list[Effect]) -> None:
        for effect in effects:
            match effect:
                case Give(worker, job, call):
                    tries = self._backlog.tries(job) if worker in self._workers_wanting_tries else None
                    option = b"" if tries is None else _WITH_TRIES + _TRIES.pack(tries)
                    self._resolve(self._job_requests[worker].popleft(), job + option + call)
                case Dismiss(worker):
                    self._workers_wanting_tries.discard(worker)
                    for token in self._job_requests.pop(worker, ()):
                        self._resolve(token, _NO)
                case Retry(job, outcome):
                    for token in self._waiting.pop(job, {}).values():
                        self._resolve(token, _TRIED + outcome)
                case End(job, outcome):
                    if self._journal is not None:
                        self._journal.end(job, outcome)
                    for token in self._waiting.pop(job, {}).values():
                        self._resolve(token, outcome)
                case Forget(job):
                    if self._journal is not None:
                        self._journal.forget(job)
                case Refuse(job, task, outcome):
                    if job not in self._waiting:
                        _log.warning("dropped a job: no worker supports its task %r", task)
                    self._apply([End(job, outcome), Forget(job)])

    def _resolve(self, token: int, body: bytes) -> None:
        peer, frame = self._router.replier.resolve(token, body)
        self._outbox.append(partial(self._absences.send, peer, frame))

    def _forget(self, peer: bytes) -> None:
        """Clean up after a disconnected worker or producer. If it reconnects, it counts as a new one."""
        for job, waiting in list(self._waiting.items()):
            if peer in waiting:
                self._router.replier.resolve(waiting.pop(peer), _NO)
            if not waiting:
                del self._waiting[job]
        if peer in self._job_requests:
            self._apply(self._backlog.gone(peer, time.monotonic()))


class JobQueue(Server):
    """A server that queues jobs from producers and assigns them to workers.

    Args:
        path: An optional SQLite file that persists the jobs across restarts.
        jobs_max: The maximum number of unfinished jobs.
        results_max: How many results are kept.
        tries_max: The maximum number of attempts per job.
        retry_after_s: The first retry delay, which doubles after each failure.
        lost_after_s: A worker is considered dead after this much silence. A killed one is noticed at once.
    """

    def __init__(
        self,
        endpoint: str,
        path: "str | Path | None" = None,
        *,
        jobs_max: int = 10_000,
        results_max: int = 10_000,
        tries_max: int = 10,
        retry_after_s: float = 1.0,
        lost_after_s: float = 10.0,
        key: Key = None,
    ) -> None:
        make_backlog = partial(
            Backlog,
            at_least("jobs_max", jobs_max, 1),
            at_least("results_max", results_max, 1),
            at_least("tries_max", tries_max, 1),
            seconds("retry_after_s", retry_after_s),
            seconds("lost_after_s", lost_after_s),
        )
        super().__init__(endpoint, lambda endpoint: _QueueIO(endpoint, path, make_backlog()), key)


class _WorkerIO:
    """The socket code of a job queue's worker: requests jobs, sends heartbeats and reports results."""

    def __init__(self, endpoint: str, tasks: Handlers, crew: Crew) -> None:
        self._endpoint = endpoint
        self._tasks = tasks
        self._executor = crew
        self._links: Links
        self._pending = 0
        self._running: set[bytes] = set()
        self._unreported: dict[bytes, bytes] = {}
        self._beat_at = inf

    def open(self, loop: Loop) -> None:
        self._links = Links(loop, self._on_link, Kind.QUEUE)
        self._links.connect(self._endpoint)

    def tick(self, now: float) -> None:
        self._links.tick(now)
        if now >= self._beat_at:
            self._beat_at = now + _BEAT_S
            self._ask(_BEAT + pack([self._tasks.names()]), lambda _body: None)
            self._ask_for_jobs()

    def wake_at(self) -> float | None:
        return earliest(self._links.wake_at(), self._beat_at)

    def end(self) -> None:
        """Do nothing at shutdown: the job queue reassigns this worker's jobs to other workers."""

    def _on_link(self, _endpoint: str, stands: bool) -> None:
        self._pending = 0
        self._beat_at = time.monotonic() if stands else inf
        if stands:
            for job in self._unreported:
                self._report(job)
            self._ask_for_jobs()

    def _ask(self, body: bytes, reply: Callable[[memoryview | None], object]) -> None:
        # No deadline is needed: either a reply arrives or the connection breaks.
        self._links.ask(self._endpoint, body, reply, inf)

    def _ask_for_jobs(self) -> None:
        while self._links.stands(self._endpoint) and self._pending + len(self._running) < self._executor.room:
            self._pending += 1
            room = _ROOM.pack(min(self._executor.room, 0xFFFF))
            self._ask(_ASK + room + pack([self._tasks.names(), _WANTS_TRIES]), self._on_job)

    def _on_job(self, body: memoryview | None) -> None:
        if body is None:
            return
        self._pending -= 1
        job = bytes(body[:_JOB_BYTES])
        # The queue may reassign a job to this worker while it is still running here.
        if job and job not in self._running:
            self._running.add(job)
            call, optional = body[_JOB_BYTES:], {}
            if bytes(call[:1]) == _WITH_TRIES:
                optional["tries"] = _TRIES.unpack_from(call, 1)[0]
                call = call[1 + _TRIES.size :]
            self._executor.execute(bytes(call), partial(self._done, job), optional)
        if job:
            self._ask_for_jobs()

    def _done(self, job: bytes, outcome: bytes) -> None:
        self._running.discard(job)
        self._unreported[job] = outcome
        if self._links.stands(self._endpoint):
            self._report(job)
            self._ask_for_jobs()

    def _report(self, job: bytes) -> None:
        self._ask(_DONE + job + self._unreported[job], partial(self._reported, job))

    def _reported(self, job: bytes, body: memoryview | None) -> None:
        if body is not None:
            self._unreported.pop(job, None)


class Worker(ThreadHost):
    """Runs jobs from the queue at `endpoint`, up to `threads` at once."""

    def __init__(self, endpoint: str, *, threads: int = 1, key: Key = None) -> None:
        self._tasks_by_name = Handlers("task")
        super().__init__(
            self._tasks_by_name, threads, partial(_WorkerIO, to_connect(endpoint), self._tasks_by_name), key
        )

    def task(self, handler: Task) -> Task:
        """Register a function as a task under its name. Arguments and result must be bytes or JSON values."""
        self._tasks_by_name.add(handler)
        return handler


class AsyncWorker(TaskHost):
    """Runs jobs from the queue at `endpoint` with asyncio, up to `tasks` at once. Tasks may be async."""

    def __init__(self, endpoint: str, *, tasks: int = 100, key: Key = None) -> None:
        self._tasks_by_name = Handlers("task")
        super().__init__(
            self._tasks_by_name, tasks, partial(_WorkerIO, to_connect(endpoint), self._tasks_by_name), key
        )

    def task(self, handler: Task) -> Task:
        """Register a function as a task under its name. Arguments and result must be bytes or JSON values."""
        self._tasks_by_name.add(handler)
        return handler


class _Submitted:
    """A job that a producer has submitted and whose result has not arrived yet."""

    def __init__(self, job: bytes, call: bytes, tries: int | None) -> None:
        self.job = job
        self.call = call
        self.tries = tries
        # These lists have several futures if the same job was submitted more than once.
        self.accepted: list[Promise] = []
        self.outcomes: list[Promise] = []

    def request(self) -> bytes:
        if self.tries is None:
            return _SUBMIT + self.job + self.call
        return _SUBMIT_TRIES + self.job + _TRIES.pack(self.tries) + self.call


class _ProducerIO:
    """The socket code of a job queue's client. It resubmits unfinished jobs if the queue loses them."""

    def __init__(self, endpoint: str) -> None:
        self._endpoint = endpoint
        self._jobs: dict[bytes, _Submitted] = {}
        self._resubmits: deque[tuple[float, _Submitted]] = deque()
        # The last logged warning, used to suppress repeats from many jobs.
        self._logged = ""
        self._links: Links

    def open(self, loop: Loop) -> None:
        self._links = Links(loop, self._on_link, Kind.QUEUE)
        self._links.connect(self._endpoint)

    def submit(self, job: bytes, call: bytes, tries: int | None, accepted: Promise, outcome: Promise) -> None:
        """Submit a job. The future `accepted` resolves once it is queued, `outcome` once it finishes."""
        each = self._jobs.get(job) or _Submitted(job, call, tries)
        each.accepted.append(accepted)
        each.outcomes.append(outcome)
        self._jobs[job] = each
        if self._links.stands(self._endpoint):
            self._offer(each)

    def forget(self, job: bytes) -> None:
        """Drop a job that nobody waits for, so that it is not resubmitted if the job queue loses it."""
        self._jobs.pop(job, None)

    def tick(self, now: float) -> None:
        self._links.tick(now)
        while self._resubmits and self._resubmits[0][0] <= now:
            self._offer(self._resubmits.popleft()[1])

    def wake_at(self) -> float | None:
        return earliest(self._links.wake_at(), self._resubmits[0][0] if self._resubmits else None)

    def end(self) -> None:
        for each in self._jobs.values():
            for promise in (*each.accepted, *each.outcomes):
                if not promise.done():
                    promise.set_exception(self._links.failure or ConnectionError("the producer was closed"))
                    # Retrieve the exception, so that asyncio does not warn about an unawaited future.
                    promise.exception()

    def _on_link(self, _endpoint: str, stands: bool) -> None:
        self._resubmits.clear()
        if stands:
            for each in self._jobs.values():
                self._offer(each)

    def _offer(self, each: _Submitted) -> None:
        if self._jobs.get(each.job) is not each:
            return
        if self._links.has_room():
            self._links.ask(self._endpoint, each.request(), partial(self._offered, each, each.tries), inf)
        else:
            self._resubmits.append((time.monotonic() + _RESUBMIT_S, each))

    def _offered(self, each: _Submitted, tries: int | None, body: memoryview | None) -> None:
        if body is None:
            return
        if bytes(body) == _NO:
            self._resubmits.append((time.monotonic() + _RESUBMIT_S, each))
            return
        if tries is not None and bytes(body) != _KEPT:
            self._warn(f"the job queue at {self._endpoint} is too old for tries=; using its own tries_max")
            each.tries = None
            self._offer(each)
            return
        _settle(each.accepted, None)
        self._await(each)

    def _await(self, each: _Submitted) -> None:
        self._links.ask(self._endpoint, _RESULT + each.job, partial(self._ended, each), inf)

    def _ended(self, each: _Submitted, body: memoryview | None) -> None:
        if body is None:
            return
        if bytes(body) == _NO:
            self._resubmits.append((time.monotonic() + _RESUBMIT_S, each))
            return
        if bytes(body[:1]) == _TRIED:
            self._log_error(each, body[1:])
            self._await(each)
            return
        self._jobs.pop(each.job, None)
        _settle(each.accepted, None)
        _settle(each.outcomes, bytes(body))

    def _log_error(self, each: _Submitted, outcome: memoryview) -> None:
        try:
            unpack_outcome(outcome)
        except HandlerError as error:
            self._warn(f"{method_of(each.call)!r} raised {error}; the job will be retried")

    def _warn(self, text: str) -> None:
        if text != self._logged:
            self._logged = text
            _log.warning("%s", text)


def _settle(promises: list[Promise], result: object) -> None:
    for promise in promises:
        if not promise.done():
            promise.set_result(result)
    promises.clear()


class Producer:
    """A thread-safe client that submits jobs to the queue at `endpoint`. `timeout_s` is how long `submit`
    waits while the queue is unreachable or full."""

    def __init__(self, endpoint: str, *, timeout_s: float = 30.0, key: Key = None) -> None:
        self._timeout_s = seconds("timeout_s", timeout_s)
        self._endpoint = to_connect(endpoint)
        self._work = _ProducerIO(endpoint)
        self._loop = ThreadLoop(self._work, "Producer", keys=keys_of(key))

    @overload
    def submit(
        self, task: _AsyncTask[Value], /, *arguments: object, tries: int | None = None, **keywords: object
    ) -> Job[Value]: ...
    @overload
    def submit(
        self, task: _Task[Value], /, *arguments: object, tries: int | None = None, **keywords: object
    ) -> Job[Value]: ...
    def submit(
        self, task: _Task[Any], /, *arguments: object, tries: int | None = None, **keywords: object
    ) -> Job:
        """Submit a job and return once the queue has it. Raises TimeoutError if that takes too long.

        `task` is a task name, or the function itself, which lets type checkers infer the result type. `tries`
        limits the attempts for this job, overriding the queue's `tries_max`. If the task function has its own
        parameter named `tries` and no positional argument sets it, the limit is passed to it as well.
        """
        return self._submit(
            secrets.token_bytes(_JOB_BYTES), pack_call(task, arguments, keywords), _checked(tries)
        )

    @overload
    def submit_as(
        self,
        name: str,
        task: _AsyncTask[Value],
        /,
        *arguments: object,
        tries: int | None = None,
        **keywords: object,
    ) -> Job[Value]: ...
    @overload
    def submit_as(
        self,
        name: str,
        task: _Task[Value],
        /,
        *arguments: object,
        tries: int | None = None,
        **keywords: object,
    ) -> Job[Value]: ...
    def submit_as(
        self, name: str, task: _Task[Any], /, *arguments: object, tries: int | None = None, **keywords: object
    ) -> Job:
        """Submit a named job. Submitting the same name again, from any producer, does not rerun it."""
        return self._submit(_job_id(name), pack_call(task, arguments, keywords), _checked(tries))

    def finished(self, jobs: Iterable[Job[Value]], timeout_s: float = RESULT_S) -> Iterator[Job[Value]]:
        """Yield each job as it succeeds or fails. Raises TimeoutError if none finishes for `timeout_s`."""
        return finished(jobs, seconds("timeout_s", timeout_s))

    def close(self) -> None:
        """Disconnect from the queue. Jobs that the queue has accepted still run."""
        self._loop.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    def _submit(self, job: bytes, call: bytes, tries: int | None) -> Job:
        accepted: Future[None] = Future()
        outcome: Future[bytes] = Future()
        self._loop.do(lambda: self._work.submit(job, call, tries, accepted, outcome))
        try:
            accepted.result(self._timeout_s)
        except TimeoutError:
            self._loop.do(lambda: self._work.forget(job))
            raise _submit_timeout(self._endpoint, self._timeout_s) from None
        return Job(job, outcome)


class AsyncProducer:
    """The asyncio variant of Producer. It belongs to the event loop that submits the first job."""

    def __init__(self, endpoint: str, *, timeout_s: float = 30.0, key: Key = None) -> None:
        self._timeout_s = seconds("timeout_s", timeout_s)
        self._endpoint = to_connect(endpoint)
        self._work = _ProducerIO(endpoint)
        self._keys = keys_of(key)
        self._loop: AsyncioLoop | None = None

    @overload
    async def submit(
        self, task: _AsyncTask[Value], /, *arguments: object, tries: int | None = None, **keywords: object
    ) -> AsyncJob[Value]: ...
    @overload
    async def submit(
        self, task: _Task[Value], /, *arguments: object, tries: int | None = None, **keywords: object
    ) -> AsyncJob[Value]: ...
    async def submit(
        self, task: _Task[Any], /, *arguments: object, tries: int | None = None, **keywords: object
    ) -> AsyncJob:
        """Submit a job and return its handle once the queue has accepted it. See `Producer.submit`."""
        return await self._submit(
            secrets.token_bytes(_JOB_BYTES), pack_call(task, arguments, keywords), _checked(tries)
        )

    @overload
    async def submit_as(
        self,
        name: str,
        task: _AsyncTask[Value],
        /,
        *arguments: object,
        tries: int | None = None,
        **keywords: object,
    ) -> AsyncJob[Value]: ...
    @overload
    async def submit_as(
        self,
        name: str,
        task: _Task[Value],
        /,
        *arguments: object,
        tries: int | None = None,
        **keywords: object,
    ) -> AsyncJob[Value]: ...
    async def submit_as(
        self, name: str, task: _Task[Any], /, *arguments: object, tries: int | None = None, **keywords: object
    ) -> AsyncJob:
        """Submit a named job. Submitting the same name again, from any producer, does not rerun it."""
        return await self._submit(_job_id(name), pack_call(task, arguments, keywords), _checked(tries))

    def finished(
        self, jobs: Iterable[AsyncJob[Value]], timeout_s: float = RESULT_S
    ) -> AsyncIterator[AsyncJob[Value]]:
        """Yield each job as it succeeds or fails. Raises TimeoutError if none finishes for `timeout_s`."""
        return finished_async(jobs, seconds("timeout_s", timeout_s))

    async def close(self) -> None:
        """Disconnect from the queue. Jobs that the queue has accepted still run."""
        if self._loop is not None:
            self._loop.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_error: object) -> None:
        await self.close()

    async def _submit(self, job: bytes, call: bytes, tries: int | None) -> AsyncJob:
        if self._loop is None:
            self._loop = AsyncioLoop(self._work, keys=self._keys)
        accepted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        outcome: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self._loop.do(lambda: self._work.submit(job, call, tries, accepted, outcome))
        try:
            await asyncio.wait_for(accepted, self._timeout_s)
        except TimeoutError:
            self._work.forget(job)
            raise _submit_timeout(self._endpoint, self._timeout_s) from None
        return AsyncJob(job, outcome)


def _job_id(name: object) -> bytes:
    if not isinstance(name, str) or not name:
        raise ValueError(f"the job name must be a non-empty string, got {name!r}")
    return hashlib.sha256(name.encode()).digest()[:_JOB_BYTES]


def _checked(tries: int | None) -> int | None:
    if tries is not None and at_least("tries", tries, 1) > _TRIES_MAX:
        raise ValueError(f"tries must be at most {_TRIES_MAX}, got {tries}")
    return tries


def _submit_timeout(endpoint: str, timeout_s: float) -> TimeoutError:
    return TimeoutError(f"the queue at {endpoint} was unreachable or full for {timeout_s:g} s")
