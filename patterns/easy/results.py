"""Handles for submitted jobs: wait for one result, or for many in completion order, with a timeout."""

import asyncio
import queue
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from concurrent.futures import Future
from typing import Any, Final, Generic, NamedTuple, NoReturn, cast

from patterns.easy.arguments import seconds
from patterns.easy.values import Value, unpack_outcome
from patterns.zeromq.portable import result_of

RESULT_S: Final = 3600.0


def _no_producer() -> NoReturn:
    raise RuntimeError("only a job handle that a producer returned can cancel its job")


class FailedJob(NamedTuple):
    """An entry of `Producer.failed_jobs`. `kind` and `text` are those of the job's HandlerError.

    `traceback` is that of the last attempt. It is empty if the task did not raise, as after a time limit.
    The other fields are those of a `WaitingJob`.
    """

    id: bytes
    task: str
    kind: str
    text: str
    traceback: str
    arguments: list[Any] | None = None
    keywords: dict[str, Any] | None = None
    number: int = 0


class WaitingJob(NamedTuple):
    """An entry of `Producer.waiting_jobs`. `arguments` and `keywords` are None if they exceed 4 MiB."""

    id: bytes
    task: str
    failures: int
    """The number of attempts that have raised an exception."""
    delay_s: float
    """The remaining time until the job may start."""
    every_s: float | None
    """The interval of a periodic job."""
    arguments: list[Any] | None
    keywords: dict[str, Any] | None
    number: int
    """The job's position in the list, for the parameter `after`."""


class Job(Generic[Value]):
    """A handle for a submitted job, returned by `Producer.submit`. `id` is the job's unique 16-byte id."""

    def __init__(
        self, job: bytes, outcome: "Future[bytes]", cancel: Callable[[], bool] = _no_producer
    ) -> None:
        self.id = job
        self._outcome = outcome
        self._cancel = cancel

    def done(self) -> bool:
        return self._outcome.done()

    def cancel(self) -> bool:
        """Remove the job from the queue, or abort it if it is running. Return False if it had already ended.

        `result` then raises a HandlerError of kind "Cancelled". Raises TimeoutError if the queue is down.
        """
        return self._cancel()

    def result(self, timeout_s: float = RESULT_S) -> Value:
        """Wait for the task's return value. Raises HandlerError if the job failed, or TimeoutError."""
        try:
            outcome = result_of(self._outcome, seconds("timeout_s", timeout_s))
        except TimeoutError:
            raise TimeoutError(f"no result within {timeout_s:g} s; the job was not cancelled") from None
        return cast(Value, unpack_outcome(outcome))


class AsyncJob(Generic[Value]):
    """A handle for a submitted job, returned by `AsyncProducer.submit`."""

    def __init__(
        self, job: bytes, outcome: "asyncio.Future[bytes]",
        cancel: Callable[[], Awaitable[bool]] = _no_producer,
    ) -> None:  # fmt: skip
        self.id = job
        self._outcome = outcome
        self._cancel = cancel

    def done(self) -> bool:
        return self._outcome.done()

    async def cancel(self) -> bool:
        """Remove the job from the queue, or abort it if it is running. See `Job.cancel`."""
        return await self._cancel()

    async def result(self, timeout_s: float = RESULT_S) -> Value:
        """Wait for the task's return value. Raises HandlerError if the job failed, or TimeoutError."""
        seconds("timeout_s", timeout_s)
        if not self.done() and not (await asyncio.wait([self._outcome], timeout=timeout_s))[0]:
            raise TimeoutError(f"no result within {timeout_s:g} s; the job was not cancelled")
        outcome = self._outcome.result()
        return cast(Value, unpack_outcome(outcome))


def finished(jobs: Iterable[Job[Value]], timeout_s: float) -> Iterator[Job[Value]]:
    left = {job._outcome: job for job in jobs}
    ended: queue.SimpleQueue[Future[bytes]] = queue.SimpleQueue()
    for outcome in left:
        outcome.add_done_callback(ended.put)
    while left:
        try:
            outcome = ended.get(timeout=timeout_s)
        except queue.Empty:
            raise _none_ended(len(left), timeout_s) from None
        yield left.pop(outcome)


async def finished_async(jobs: Iterable[AsyncJob[Value]], timeout_s: float) -> AsyncIterator[AsyncJob[Value]]:
    left = {job._outcome: job for job in jobs}
    ended: asyncio.Queue[asyncio.Future[bytes]] = asyncio.Queue()
    for outcome in left:
        outcome.add_done_callback(ended.put_nowait)
    while left:
        try:
            outcome = await asyncio.wait_for(ended.get(), timeout_s)
        except TimeoutError:
            raise _none_ended(len(left), timeout_s) from None
        yield left.pop(outcome)


def _none_ended(left: int, timeout_s: float) -> TimeoutError:
    return TimeoutError(f"no result within {timeout_s:g} s; unfinished jobs: {left}")
