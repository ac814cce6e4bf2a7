"""A background thread that executes jobs in batches (group commit), so that the event loop never blocks.

Classes of jobs share the thread fairly. The loop calls `submit`, and calls `results` when `socket` is
readable. An exception in `execute` stops the thread and is re-raised in the loop by `results` or `close`,
because a failed fsync must stop the process instead of going unnoticed in a thread.
"""

import threading
from collections import deque
from collections.abc import Callable, Sequence
from typing import Generic, TypeVar

import zmq

from patterns.fair import FairQueue
from patterns.zeromq.readiness import nobody_to_tell
from patterns.zeromq.sockets import is_readable

Job = TypeVar("Job")
Result = TypeVar("Result")

_WAKE = b""
_STOP = b"stop"


class Writer(Generic[Job, Result]):
    """Executes queued jobs in batches on a background thread.

    Args:
        execute: Takes a batch of jobs and returns one result per job, in order.
        classes: The job queues, which are served round robin: name → (bytes per round, size limit in bytes).
        batch_bytes: No more jobs are added to a batch once it reaches this size.
        used: Called with the `socket` attribute after each send that wakes the thread. A send can consume the
            socket's read notification, so the caller's poller must then check the socket for messages.
        rest: Called in the thread when idle. Returns the seconds until it should be called again, or None to
            wait until after the next job.
    """

    def __init__(
        self,
        context: "zmq.Context[zmq.Socket[bytes]]",
        name: str,
        execute: Callable[[Sequence[Job]], Sequence[Result]],
        classes: dict[str, tuple[int, int]],
        batch_bytes: int,
        used: "Callable[[zmq.Socket[bytes]], None]" = nobody_to_tell,
        rest: Callable[[], float | None] = lambda: None,
    ) -> None:
        endpoint = f"inproc://{name}-{id(self)}"
        self.socket: zmq.Socket[bytes] = context.socket(zmq.PAIR)
        self._inner: zmq.Socket[bytes] = context.socket(zmq.PAIR)
        for pair in (self.socket, self._inner):
            # Unlimited queues are safe here: at most one wake-up is in flight to the thread, and one to the
            # loop per batch whose results have not been fetched.
            pair.set_hwm(0)
            pair.setsockopt(zmq.LINGER, 0)
        self.socket.bind(endpoint)
        self._inner.connect(endpoint)
        self._execute = execute
        self._batch_bytes = batch_bytes
        self._used = used
        self._rest = rest
        self._lock = threading.Lock()
        self._queue: FairQueue[Job] = FairQueue(classes)
        self._is_awake = False
        """True if the background thread is running jobs or is about to be woken for them."""
        self._wake_due = False
        self._done: deque[tuple[Job, Result]] = deque()
        self._failure: BaseException | None = None
        self._failure_raised = False
        self._thread = threading.Thread(target=self._run, name=name)
        self._thread.start()
        self.thread_id = self._thread.native_id
        """The operating system's id of the background thread."""

    def submit(self, name: str, job: Job, cost_bytes: int, *, ring: bool = True) -> bool:
        """Queue a job for the background thread in the queue `name`. Return False if that queue is full.

        To batch jobs, pass `ring=False` so that the thread is not woken yet, and call `ring()` after the
        last.
        """
        with self._lock:
            accepted = self._queue.offer(name, job, cost_bytes)
            self._wake_due = self._wake_due or (accepted and not self._is_awake)
            self._is_awake = self._is_awake or accepted
        if ring:
            self.ring()
        return accepted

    def ring(self) -> None:
        """Wake the background thread if there are queued jobs that it has not been notified of."""
        if self._wake_due:
            self._wake_due = False
            self._used(self.socket)
            self.socket.send(_WAKE)

    def results(self) -> list[tuple[Job, Result]]:
        """Return the (job, result) pairs finished since the last call. Re-raise any error of the thread."""
        while is_readable(self.socket):
            self.socket.recv()
        finished = []
        while self._done:
            finished.append(self._done.popleft())
        if self._failure is not None:
            self._failure_raised = True
            raise self._failure
        return finished

    def close(self) -> None:
        """Execute the queued jobs and join the thread. Results that were not fetched are discarded.

        Re-raise an exception from `execute`, unless `results` has already raised it.
        """
        if self._thread.is_alive():
            self.socket.send(_STOP)
            self._thread.join()
        self.socket.close(0)
        self._inner.close(0)
        if self._failure is not None and not self._failure_raised:
            self._failure_raised = True
            raise self._failure

    def _run(self) -> None:
        try:
            stopping = False
            while not stopping:
                stopping = self._wait_for_wake() == _STOP
                self._drain_queue()
        except BaseException as failure:  # re-raised in the event loop's thread
            self._failure = failure
            self._inner.send(_WAKE)

    def _wait_for_wake(self) -> bytes:
        while True:
            wait_s = self._rest()
            self._inner.setsockopt(zmq.RCVTIMEO, -1 if wait_s is None else int(1000 * wait_s) + 1)
            try:
                return self._inner.recv()
            except zmq.Again:
                pass  # still idle

    def _drain_queue(self) -> None:
        while True:
            with self._lock:
                jobs = self._queue.take(self._batch_bytes)
                if not jobs:
                    self._is_awake = False
                    return
            self._done.extend(zip(jobs, self._execute(jobs), strict=True))
            self._inner.send(_WAKE)
