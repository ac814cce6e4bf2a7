"""Producers: they submit jobs to a queue, cancel them, and fetch their results."""

import asyncio
import copy
import hashlib
import re
import secrets
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator
from concurrent.futures import Future
from functools import partial
from typing import Any, Self, TypeAlias, overload

from patterns.easy.arguments import at_least, seconds, to_connect
from patterns.easy.handlers import current_job
from patterns.easy.jobs import protocol
from patterns.easy.jobs.producer_io import ProducerIO, unknown_job
from patterns.easy.jobs.protocol import JOB_BYTES, NO, NUMBER_BYTES, OK, TRIES_MAX, JobOptions
from patterns.easy.keys import Key, keys_of
from patterns.easy.links import Promise
from patterns.easy.loops import AsyncioLoop, ThreadLoop
from patterns.easy.results import RESULT_S, AsyncJob, FailedJob, Job, finished, finished_async
from patterns.easy.values import Value, pack_call, unpack
from patterns.zeromq.forks import ReconnectsAfterFork

_Task: TypeAlias = str | Callable[..., Value]
_AsyncTask: TypeAlias = Callable[..., Coroutine[Any, Any, Value]]


class _ThreadConnection(ReconnectsAfterFork):
    """A connection to a queue with its own thread. A producer shares it with its `with_options` copies."""

    def __init__(self, endpoint: str, key: Key) -> None:
        self._endpoint = endpoint
        self._keys = keys_of(key)
        super().__init__()

    def _connect(self) -> None:
        self._work = ProducerIO(self._endpoint)
        self._loop = ThreadLoop(self._work, "Producer", keys=self._keys).close_with(self)

    def do(self, action: Callable[[ProducerIO], None]) -> None:
        self._reconnect_if_forked()
        self._loop.do(partial(action, self._work))

    def close(self) -> None:
        self._stop_reconnecting()
        self._loop.close()


class _AsyncioConnection:
    """A connection to a queue in the event loop that first uses it."""

    def __init__(self, endpoint: str, key: Key) -> None:
        self.work = ProducerIO(endpoint)
        self._keys = keys_of(key)
        self._loop: AsyncioLoop | None = None

    def do(self, action: Callable[[ProducerIO], None]) -> None:
        if self._loop is None:
            self._loop = AsyncioLoop(self.work, keys=self._keys).close_with(self)
        self._loop.do(partial(action, self.work))

    def close(self) -> None:
        if self._loop is not None:
            self._loop.close()


class _FailureList:
    """Collects the failed jobs, which the queue sends in several replies, newest first."""

    def __init__(self) -> None:
        self.jobs: list[FailedJob] = []
        self.request = protocol.FAILURES + b"\xff" * NUMBER_BYTES
        """The next request, or b"" once the list is complete."""

    def add(self, reply: bytes) -> None:
        values = unpack(reply[len(OK) :])
        self.request = b""
        for number, job, task, outcome, traceback in zip(*[iter(values)] * 5, strict=True):
            _, kind, text = unpack(outcome)
            self.jobs.append(FailedJob(job, task, kind, text, traceback))
            self.request = protocol.FAILURES + number.to_bytes(NUMBER_BYTES)


class _BaseProducer:
    """The settings that the blocking producer and the asyncio producer have in common."""

    _connection: _ThreadConnection | _AsyncioConnection

    def __init__(self, endpoint: str, timeout_s: float) -> None:
        self._timeout_s = seconds("timeout_s", timeout_s)
        self._endpoint = to_connect(endpoint)
        self._options = JobOptions()

    def with_options(self, *, delay_s: float | None = None, time_limit_s: float | None = None) -> Self:
        """Return a producer that shares this one's connection, and submits its jobs with these options.

        The options are not arguments of `submit`, because `submit` passes its keyword arguments to the task.

        Args:
            delay_s: The job starts no earlier than this long after `submit`.
            time_limit_s: An attempt that takes longer is aborted. The job is not retried, and its `result`
                raises a HandlerError of kind "TimeLimitExceeded".
        """
        options = self._options
        if delay_s is not None:
            options = options._replace(delay_s=seconds("delay_s", delay_s) if delay_s != 0 else 0.0)
        if time_limit_s is not None:
            options = options._replace(time_limit_s=seconds("time_limit_s", time_limit_s))
        producer = copy.copy(self)
        producer._options = options
        return producer

    def _job_options(self, tries: int | None) -> JobOptions:
        if tries is not None and at_least("tries", tries, 1) > TRIES_MAX:
            raise ValueError(f"tries must be at most {TRIES_MAX}, got {tries}")
        return self._options._replace(tries=tries, parent=current_job.get())

    def _id_to_requeue(self, job_id: bytes | str) -> bytes:
        if self._options != JobOptions():
            raise ValueError("a requeued job keeps its own options; use a producer without `with_options`")
        return _parse_id(job_id)

    def _watch(self, job: bytes, reply: bytes, outcome: Promise) -> None:
        """Resolve `outcome` now or later, given the queue's reply to LOOK_UP. Raises LookupError."""
        if reply == NO:
            raise unknown_job(job)
        if reply == OK:
            self._connection.do(lambda work: work.watch(job, outcome))
        else:
            outcome.set_result(reply)

    def _timeout(self, state: str) -> TimeoutError:
        return TimeoutError(f"the queue at {self._endpoint} was {state} for {self._timeout_s:g} s")


class Producer(_BaseProducer):
    """A thread-safe client that submits jobs to the queue at `endpoint`. `timeout_s` is how long `submit`
    waits while the queue is unreachable or full, and other methods while it is unreachable."""

    def __init__(self, endpoint: str, *, timeout_s: float = 30.0, key: Key = None) -> None:
        super().__init__(endpoint, timeout_s)
        self._connection = _ThreadConnection(endpoint, key)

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
        return self._submit(secrets.token_bytes(JOB_BYTES), pack_call(task, arguments, keywords), tries)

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
        """Submit a named job. Any producer that submits the same name again gets the same job, unless that
        job has failed or was cancelled. In that case, the new job replaces it."""
        return self._submit(_job_id(name), pack_call(task, arguments, keywords), tries, is_named=True)

    def finished(self, jobs: Iterable[Job[Value]], timeout_s: float = RESULT_S) -> Iterator[Job[Value]]:
        """Yield each job as it succeeds or fails. Raises TimeoutError if none finishes for `timeout_s`."""
        return finished(jobs, seconds("timeout_s", timeout_s))

    def job(self, job_id: bytes | str) -> Job:
        """Return a handle for a job that any producer has submitted, given the job's `id` or `id.hex()`.

        Raises LookupError if the queue does not know the job, or no longer keeps its result.
        """
        job = _parse_id(job_id)
        outcome: Future[bytes] = Future()
        self._watch(job, self._query(protocol.LOOK_UP + job), outcome)
        return Job(job, outcome, partial(self._cancel, job))

    def queue_length(self) -> int:
        """Return the number of unfinished jobs in the queue: waiting, delayed or running."""
        return int.from_bytes(self._query(protocol.LENGTH))

    def failed_jobs(self) -> list[FailedJob]:
        """Return the failed jobs that the queue keeps, newest first. Cancelled jobs are not included."""
        failures = _FailureList()
        while failures.request:
            failures.add(self._query(failures.request))
        return failures.jobs

    def requeue(self, job_id: bytes | str) -> Job:
        """Run a failed job again with the same id, arguments, `tries` and time limit, and return its handle.

        An unfinished job is left as it is. Raises LookupError for any other job that has not failed, and
        TimeoutError if the queue stays unreachable or full.
        """
        return self._submit(self._id_to_requeue(job_id), b"", None)

    def close(self) -> None:
        """Disconnect from the queue. Jobs that the queue has accepted still run."""
        self._connection.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    def _submit(self, job: bytes, call: bytes, tries: int | None, *, is_named: bool = False) -> Job:
        options = self._job_options(tries)
        accepted: Future[None] = Future()
        outcome: Future[bytes] = Future()
        self._connection.do(lambda work: work.submit(job, call, options, accepted, outcome, is_named))
        try:
            accepted.result(self._timeout_s)
        except TimeoutError:
            self._connection.do(lambda work: work.forget(job))
            raise self._timeout("unreachable or full") from None
        return Job(job, outcome, partial(self._cancel, job))

    def _cancel(self, job: bytes) -> bool:
        return self._query(protocol.CANCEL + job) == OK

    def _query(self, request: bytes) -> bytes:
        reply: Future[bytes] = Future()
        self._connection.do(lambda work: work.query(request, reply))
        try:
            return reply.result(self._timeout_s)
        except TimeoutError:
            self._connection.do(lambda work: work.forget_query(reply))
            raise self._timeout("unreachable") from None


class AsyncProducer(_BaseProducer):
    """The asyncio variant of Producer. It belongs to the event loop that submits the first job."""

    def __init__(self, endpoint: str, *, timeout_s: float = 30.0, key: Key = None) -> None:
        super().__init__(endpoint, timeout_s)
        self._connection: _AsyncioConnection = _AsyncioConnection(endpoint, key)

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
        return await self._submit(secrets.token_bytes(JOB_BYTES), pack_call(task, arguments, keywords), tries)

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
        """Submit a named job. See `Producer.submit_as`."""
        return await self._submit(_job_id(name), pack_call(task, arguments, keywords), tries, is_named=True)

    def finished(
        self, jobs: Iterable[AsyncJob[Value]], timeout_s: float = RESULT_S
    ) -> AsyncIterator[AsyncJob[Value]]:
        """Yield each job as it succeeds or fails. Raises TimeoutError if none finishes for `timeout_s`."""
        return finished_async(jobs, seconds("timeout_s", timeout_s))

    async def job(self, job_id: bytes | str) -> AsyncJob:
        """Return a handle for a job that any producer has submitted. See `Producer.job`."""
        job = _parse_id(job_id)
        outcome: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self._watch(job, await self._query(protocol.LOOK_UP + job), outcome)
        return AsyncJob(job, outcome, partial(self._cancel, job))

    async def queue_length(self) -> int:
        """Return the number of unfinished jobs in the queue: waiting, delayed or running."""
        return int.from_bytes(await self._query(protocol.LENGTH))

    async def failed_jobs(self) -> list[FailedJob]:
        """Return the failed jobs that the queue keeps, newest first. Cancelled jobs are not included."""
        failures = _FailureList()
        while failures.request:
            failures.add(await self._query(failures.request))
        return failures.jobs

    async def requeue(self, job_id: bytes | str) -> AsyncJob:
        """Run a failed job again, and return its handle. See `Producer.requeue`."""
        return await self._submit(self._id_to_requeue(job_id), b"", None)

    async def close(self) -> None:
        """Disconnect from the queue. Jobs that the queue has accepted still run."""
        self._connection.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_error: object) -> None:
        await self.close()

    async def _submit(
        self, job: bytes, call: bytes, tries: int | None, *, is_named: bool = False
    ) -> AsyncJob:
        options = self._job_options(tries)
        accepted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        outcome: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self._connection.do(lambda work: work.submit(job, call, options, accepted, outcome, is_named))
        try:
            await asyncio.wait_for(accepted, self._timeout_s)
        except TimeoutError:
            self._connection.work.forget(job)
            raise self._timeout("unreachable or full") from None
        return AsyncJob(job, outcome, partial(self._cancel, job))

    async def _cancel(self, job: bytes) -> bool:
        return await self._query(protocol.CANCEL + job) == OK

    async def _query(self, request: bytes) -> bytes:
        reply: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self._connection.do(lambda work: work.query(request, reply))
        try:
            return await asyncio.wait_for(reply, self._timeout_s)
        except TimeoutError:
            raise self._timeout("unreachable") from None
        finally:
            self._connection.work.forget_query(reply)


def _job_id(name: object) -> bytes:
    if not isinstance(name, str) or not name:
        raise ValueError(f"the job name must be a non-empty string, got {name!r}")
    return hashlib.sha256(name.encode()).digest()[:JOB_BYTES]


def _parse_id(job_id: object) -> bytes:
    if isinstance(job_id, bytes) and len(job_id) == JOB_BYTES:
        return job_id
    if isinstance(job_id, str) and re.fullmatch(f"[0-9a-fA-F]{{{2 * JOB_BYTES}}}", job_id.strip()):
        return bytes.fromhex(job_id.strip())
    raise ValueError(f"expected a job's `id` ({JOB_BYTES} bytes) or `id.hex()`, got {job_id!r:.80}")
