"""Workers: they request jobs from a queue, run them in threads or asyncio tasks, and report the results."""

import asyncio
import inspect
import logging
import time
import traceback
from collections.abc import Callable
from functools import partial
from math import inf
from typing import Any, Final, NamedTuple, TypeVar

from patterns.easy.arguments import seconds, to_connect
from patterns.easy.handlers import Abort, Crew, Handlers, TaskHost, ThreadHost
from patterns.easy.jobs import protocol
from patterns.easy.jobs.protocol import CONCURRENCY, JOB_BYTES, TRIES
from patterns.easy.jobs.signals import signals_can_raise, stopping_on_signal
from patterns.easy.keys import Key
from patterns.easy.kinds import Kind
from patterns.easy.links import Links, Reply, earliest
from patterns.easy.loops import Loop
from patterns.easy.values import GiveUp, is_error, pack, pack_value, unpack

_log: Final = logging.getLogger("patterns.easy")

_BEAT_S: Final = 0.5
_GRACE_S: Final = 30.0

Task = TypeVar("Task", bound=Callable[..., Any])


class _TaskHandlers(Handlers):
    """A worker's tasks. A result that cannot be encoded is final: a retry would repeat the task's effects.

    The outcome of a task that raised has its traceback as a fourth value, which only the queue receives.
    """

    def __init__(self) -> None:
        super().__init__("task")

    def _encode(self, result: object) -> bytes:
        try:
            return pack_value(result)
        except (TypeError, ValueError) as error:
            text = f"the task succeeded, but its result cannot be encoded: {error}"
            _log.error("%s", text)
            raise GiveUp(text) from None

    def _failed(self, error: BaseException) -> bytes:
        text = "".join(traceback.format_exception(error)).encode(errors="backslashreplace")
        return super()._failed(error) + pack([text[-protocol.TRACEBACK_MAX_BYTES :]])

    def _is_interrupt(self, error: BaseException) -> bool:
        return super()._is_interrupt(error) and signals_can_raise()


class _Shutdown:
    """The request for a worker's graceful shutdown, which any thread or a signal handler may make."""

    def __init__(self, grace_s: float) -> None:
        self.grace_s = seconds("grace_s", grace_s)
        self.deadline: float | None = None
        """The end of the grace period, or None if no shutdown has been requested."""
        self.loop: Loop | None = None

    def request(self) -> None:
        if self.deadline is None:
            self.deadline = time.monotonic() + self.grace_s
        if (loop := self.loop) is not None:
            loop.wake()

    def is_awaited(self, exit_arguments: tuple[object, ...]) -> bool:
        """Return True if the end of a `with` block must wait for a shutdown. A cancelled block does not."""
        return self.deadline is not None and asyncio.CancelledError not in exit_arguments

    def reset(self) -> None:
        """Forget the request, so that the worker can be started again."""
        self.deadline = self.loop = None


class _Running(NamedTuple):
    abort: Abort
    started_at: float


class _WorkerIO:
    """The socket code of a job queue's worker: requests jobs, sends heartbeats and reports results."""

    def __init__(self, endpoint: str, tasks: Handlers, shutdown: _Shutdown, crew: Crew) -> None:
        self._endpoint = endpoint
        self._tasks = tasks
        self._shutdown = shutdown
        self._executor = crew
        self._loop: Loop
        self._links: Links
        self._pending = 0
        self._running: dict[bytes, _Running] = {}
        # The running jobs that were aborted. The queue does not expect their outcomes.
        self._aborted: set[bytes] = set()
        self._unreported: dict[bytes, bytes] = {}
        self._beat_at = inf
        self._is_leaving = False
        # True while the queue has not confirmed the shutdown notice, so that jobs may still be in flight.
        self._awaits_confirmation = False

    def open(self, loop: Loop) -> None:
        self._loop = self._shutdown.loop = loop
        self._links = Links(loop, self._on_link, Kind.QUEUE)
        self._links.connect(self._endpoint)

    def tick(self, now: float) -> None:
        self._links.tick(now)
        if now >= self._beat_at:
            self._beat()
            self._ask_for_jobs()
        if (deadline := self._shutdown.deadline) is not None:
            self._leave(is_overdue=now >= deadline)

    def wake_at(self) -> float | None:
        return earliest(self._links.wake_at(), self._beat_at, self._shutdown.deadline)

    def end(self) -> None:
        """Do nothing at shutdown: the job queue reassigns this worker's jobs to other workers."""

    def _beat(self) -> None:
        now = time.monotonic()
        self._beat_at = now + _BEAT_S
        running = {job: now - self._running[job].started_at for job in self._running.keys() - self._aborted}
        payload = pack([self._tasks.names(), protocol.pack_running(running)])
        self._ask(protocol.BEAT + payload, self._on_beat_reply)

    def _leave(self, *, is_overdue: bool) -> None:
        """Advance a graceful shutdown. Disconnecting hands the unfinished jobs back to the queue."""
        if not self._is_leaving:
            self._is_leaving = True
            _log.info("the worker is shutting down; running jobs: %d", len(self._running))
            self._announce_leave()
        unfinished = self._running.keys() - self._aborted
        if is_overdue and unfinished:
            text = "aborting the jobs that did not finish within grace_s (%g s); they will run again: %d"
            _log.warning(text, self._shutdown.grace_s, len(unfinished))
            for job in unfinished:
                self._abort(job)
        if is_overdue or not (self._running or self._unreported or self._awaits_confirmation):
            self._loop.stop()

    def _announce_leave(self) -> None:
        if self._links.stands(self._endpoint):
            self._awaits_confirmation = True
            self._ask(protocol.LEAVE, self._on_leave_reply)

    def _on_leave_reply(self, _body: memoryview | None) -> None:
        self._awaits_confirmation = False

    def _on_link(self, _endpoint: str, stands: bool) -> None:
        self._pending = 0
        self._beat_at = inf
        if stands:
            # The heartbeat goes first, so that the queue knows the running jobs before it assigns any.
            self._beat()
            for job in self._unreported:
                self._report(job)
            if self._is_leaving:
                self._announce_leave()
            self._ask_for_jobs()

    def _ask(self, body: bytes, reply: Reply) -> None:
        # No deadline is needed: either a reply arrives or the connection breaks.
        self._links.ask(self._endpoint, body, reply, inf)

    def _ask_for_jobs(self) -> None:
        if self._shutdown.deadline is not None:
            return
        while self._links.stands(self._endpoint) and self._pending + len(self._running) < self._executor.room:
            self._pending += 1
            room = CONCURRENCY.pack(min(self._executor.room, 0xFFFF))
            self._ask(protocol.ASK + room + pack([self._tasks.names(), protocol.WANTS_TRIES]), self._on_job)

    def _on_job(self, body: memoryview | None) -> None:
        if body is None:
            return
        self._pending -= 1
        job = bytes(body[:JOB_BYTES])
        # The queue may reassign a job to this worker while it is still running here.
        if job and job not in self._running:
            call, optional = body[JOB_BYTES:], {}
            if bytes(call[:1]) == protocol.WITH_TRIES:
                optional["tries"] = TRIES.unpack_from(call, 1)[0]
                call = call[1 + TRIES.size :]
            started_at = time.monotonic()
            if started_at >= self._beat_at:
                # The task may freeze this thread, and the queue assumes that a silent worker starts no jobs.
                self._beat()
            abort = self._executor.execute(bytes(call), partial(self._done, job), optional, job)
            self._running[job] = _Running(abort, started_at)
        # If a job of this id was aborted here and has been submitted again, the queue now needs an outcome.
        self._aborted.discard(job)
        if job:
            self._ask_for_jobs()

    def _on_beat_reply(self, body: memoryview | None) -> None:
        ids = b"" if body is None else bytes(body[len(protocol.YES) :])
        for start in range(0, len(ids), JOB_BYTES):
            self._abort(ids[start : start + JOB_BYTES])

    def _abort(self, job: bytes) -> None:
        if job in self._running:
            self._aborted.add(job)
            self._running[job].abort()

    def _done(self, job: bytes, outcome: bytes) -> None:
        del self._running[job]
        if job in self._aborted:
            self._aborted.remove(job)
        else:
            self._unreported[job] = outcome
            if self._links.stands(self._endpoint):
                self._report(job)
        self._ask_for_jobs()

    def _report(self, job: bytes) -> None:
        outcome = self._unreported[job]
        if is_error(outcome):
            values = unpack(outcome)
            outcome = pack(values[:3])
            self._ask(protocol.TRACEBACK + b"".join(values[3:]), lambda _reply: None)
        self._ask(protocol.DONE + job + outcome, partial(self._reported, job))

    def _reported(self, job: bytes, body: memoryview | None) -> None:
        if body is not None:
            self._unreported.pop(job, None)


class Worker(ThreadHost):
    """Runs jobs from the queue at `endpoint`, up to `threads` at once.

    `grace_s` is how long the running jobs may take to finish after `stop` or SIGTERM.
    """

    def __init__(
        self, endpoint: str, *, threads: int = 1, grace_s: float = _GRACE_S, key: Key = None
    ) -> None:
        self._shutdown = _Shutdown(grace_s)
        tasks = _TaskHandlers()
        super().__init__(tasks, threads, partial(_WorkerIO, to_connect(endpoint), tasks, self._shutdown), key)

    def task(self, handler: Task) -> Task:
        """Register a function as a task under its name. Arguments and result must be bytes or JSON values."""
        if inspect.iscoroutinefunction(handler):
            raise TypeError(f"a Worker cannot run the async function {handler!r}; use AsyncWorker")
        self._handlers.add(handler)
        return handler

    def run(self) -> None:
        """Run jobs until `stop` or `close` is called. With `threads=1`, tasks run in the calling thread.

        In the main thread, SIGTERM and Ctrl-C call `stop`, and a second signal ends the worker at once.
        """
        with stopping_on_signal(self.stop):
            super().run()

    async def run_async(self) -> None:
        """Run jobs in background threads, and wait in asyncio. See `AsyncWorker.run`."""
        with stopping_on_signal(self.stop, then_exit=True):
            await super().run_async()

    def stop(self) -> None:
        """Begin a graceful shutdown: take no new jobs, and hand back those that outlast `grace_s`.

        This method returns at once, so a task or a signal handler may call it. `run` returns when the
        shutdown is complete, and the end of a `with` block waits for it.
        """
        self._shutdown.request()

    def close(self) -> None:
        """Disconnect at once, without waiting for running jobs. The queue runs them again. Idempotent."""
        try:
            super().close()
        finally:
            self._shutdown.reset()

    def __exit__(self, *error: object) -> None:
        try:
            if self._shutdown.is_awaited(error) and (loop := self._loop) is not None:
                loop.wait()
        finally:
            self.close()

    async def __aexit__(self, *error: object) -> None:
        try:
            if self._shutdown.is_awaited(error) and (loop := self._loop) is not None:
                await loop.wait_async()
        finally:
            await super().__aexit__(*error)


class AsyncWorker(TaskHost):
    """Runs jobs from the queue at `endpoint` with asyncio, up to `tasks` at once. Tasks may be async.

    `grace_s` is how long the running jobs may take to finish after `stop` or SIGTERM.
    """

    def __init__(
        self, endpoint: str, *, tasks: int = 100, grace_s: float = _GRACE_S, key: Key = None
    ) -> None:
        self._shutdown = _Shutdown(grace_s)
        handlers = _TaskHandlers()
        work = partial(_WorkerIO, to_connect(endpoint), handlers, self._shutdown)
        super().__init__(handlers, tasks, work, key)

    def task(self, handler: Task) -> Task:
        """Register a function as a task under its name. Arguments and result must be bytes or JSON values."""
        self._handlers.add(handler)
        return handler

    async def run(self) -> None:
        """Run jobs until this task is cancelled, or until `stop` or `close` is called.

        In the main thread, SIGTERM and Ctrl-C call `stop`. After the shutdown, they end the program, with
        SystemExit and KeyboardInterrupt respectively.
        """
        with stopping_on_signal(self.stop, then_exit=True):
            await super().run()

    def stop(self) -> None:
        """Begin a graceful shutdown, and return at once. See `Worker.stop`."""
        self._shutdown.request()

    async def close(self) -> None:
        """Disconnect at once and cancel the running jobs. The queue runs them again. Idempotent."""
        await super().close()
        self._shutdown.reset()

    async def __aexit__(self, *error: object) -> None:
        try:
            if self._shutdown.is_awaited(error) and self._loop is not None:
                await self._loop.ended
        finally:
            await self.close()
