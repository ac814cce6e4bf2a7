"""The job queue's state machine: assigns jobs to workers and retries them until an outcome is reported.

Guarantees
  - A job finishes once, with a worker's result or with an error. It fails if its task raises GiveUp or has
    raised on every allowed attempt (the job's own `tries`, by default `tries_max`), or if `tries_max` workers
    in a row were lost while running it.
  - A job is assigned to one worker at a time. A worker that is silent for `lost_after_s` is considered dead,
    and its jobs move to the front of the queue.
  - A job that raised an exception is retried after `retry_after_s`, and the delay doubles each time.
  - Workers request jobs, and get only tasks that they support. The least loaded worker is served first.
  - If there are workers but none supports a task, its jobs fail and are forgotten, so they can be
    resubmitted. They fail after one second (UNKNOWN_S) if the producer is waiting and no worker ever had the
    task, and otherwise after ten minutes (ABSENT_S).
  - At most `jobs_max` jobs are unfinished, and the last `results_max` outcomes are kept.
A job may run more than once: a silent worker may be alive, or a worker may die just before reporting. Jobs
must therefore be idempotent. The first report wins.
"""

import heapq
from collections import OrderedDict
from collections.abc import Container, Iterable
from hashlib import blake2b
from itertools import count
from typing import Final, NamedTuple

from patterns import heartbeat
from patterns.easy.values import is_error, is_given_up, method_of, pack_error
from patterns.errors import LocalError

#: Workers that start together, or reconnect to a restarted queue, arrive within this time of each other.
UNKNOWN_S: Final = 1.0
#: The time allowed for restarting the only worker that supports a task.
ABSENT_S: Final = 600.0
#: The interval between checks that some worker supports each queued task.
LOOK_S: Final = 0.25
#: How many task names are remembered as having been supported by a worker.
_TASKS_MAX: Final = 10_000
_RETRY_MAX_S: Final = 300.0


class Give(NamedTuple):
    """An instruction to the job queue server: send this job to this worker, which has requested one."""

    worker: bytes
    job: bytes
    call: bytes


class Dismiss(NamedTuple):
    """An instruction to the job queue server: cancel the pending job requests of a worker presumed dead.

    If the worker is still alive, it sends the requests again.
    """

    worker: bytes


class Retry(NamedTuple):
    """An instruction to the job queue server: notify submitters that their job will be retried."""

    job: bytes
    outcome: bytes


class End(NamedTuple):
    job: bytes
    outcome: bytes


class Forget(NamedTuple):
    """An instruction to the job queue server: delete a finished job's result from the SQLite file."""

    job: bytes


class Refuse(NamedTuple):
    """An instruction to the job queue server: fail and delete a job whose function no worker provides."""

    job: bytes
    task: str
    outcome: bytes


Effect = Give | Dismiss | Retry | End | Forget | Refuse


def _heartbeat_id(worker: bytes) -> bytes:
    """Hash a worker's name of any length to the 16-byte id under which its heartbeats are tracked."""
    return blake2b(worker, digest_size=16).digest()


class _Job:
    __slots__ = ("call", "pause_s", "task", "tries", "tries_left", "turn", "worker", "workers_lost")

    def __init__(self, call: bytes, tries: int | None, tries_max: int, pause_s: float) -> None:
        self.call = call
        self.tries = tries
        self.task = method_of(call)
        self.tries_left = tries or tries_max
        self.pause_s = min(pause_s, _RETRY_MAX_S)
        self.workers_lost = 0
        self.worker: bytes | None = None
        # Position in the queue. The lowest value runs next.
        self.turn = 0


class _Worker:
    __slots__ = ("jobs", "requests", "room", "tasks", "turn")

    def __init__(self) -> None:
        # The task names that the worker supports. None means any task.
        self.tasks: frozenset[str] | None = None
        self.room = 1
        self.requests = 0
        self.jobs: list[bytes] = []
        # Tie-breaker between equally loaded workers. The lowest value gets the next job.
        self.turn = 0

    def supported_of(self, tasks: Iterable[str]) -> Iterable[str]:
        return tasks if self.tasks is None else self.tasks.intersection(tasks)


class Backlog:
    """The job queue's state machine: tracks jobs and workers, and returns instructions for the server."""

    def __init__(
        self, jobs_max: int, results_max: int, tries_max: int, retry_after_s: float, lost_after_s: float
    ) -> None:
        self._jobs_max = jobs_max
        self._results_max = results_max
        self._tries_max = tries_max
        self._retry_after_s = retry_after_s
        self._jobs: dict[bytes, _Job] = {}
        self._outcomes: dict[bytes, bytes] = {}
        # The retry time of each failed job, and a heap of these times, which may contain finished jobs.
        self._retry_at: dict[bytes, float] = {}
        self._retry_heap: list[tuple[float, bytes]] = []
        # Jobs waiting for a worker, by task name, in queue order.
        self._waiting: dict[str, OrderedDict[bytes, _Job]] = {}
        self._turns = count(1)
        # Workers by connection id. A worker that returns after it was declared lost counts as new.
        self._workers: dict[bytes, _Worker] = {}
        self._watcher = heartbeat.Watcher(lost_after_s / 2, lost_after_s, lost_after_s, lost_after_s / 5)
        # Heartbeat id → worker name.
        self._watched: dict[bytes, bytes] = {}
        self._ever_supported: set[str] = set()
        self._unknown_since: dict[str, float] = {}
        self._check_at: float | None = None

    def __len__(self) -> int:
        """Return the number of unfinished jobs."""
        return len(self._jobs)

    def __contains__(self, job: bytes) -> bool:
        """Return True if the job is unfinished, or if its result or error is still stored."""
        return job in self._jobs or job in self._outcomes

    def has_room(self) -> bool:
        return len(self._jobs) < self._jobs_max

    def outcome(self, job: bytes) -> bytes | None:
        return self._outcomes.get(job)

    def tries(self, job: bytes) -> int | None:
        """Return the job's own limit on attempts, or None if it uses the default or has finished."""
        return self._jobs[job].tries if job in self._jobs else None

    def add(self, job: bytes, call: bytes, now: float, tries: int | None = None) -> list[Effect]:
        """Queue a job, unless its id is already known. `tries` overrides the default limit on attempts.
        Raises LocalError if the queue is full, and RemoteError if the encoded function call is malformed."""
        if job in self:
            return []
        if not self.has_room():
            raise LocalError(f"the job queue is full (limit: {self._jobs_max} unfinished jobs)")
        self._jobs[job] = _Job(call, tries, self._tries_max, self._retry_after_s)
        self._enqueue(job)
        return self._serve(now)

    def restore(
        self, job: bytes, call: bytes, outcome: bytes | None, now: float, tries: int | None = None
    ) -> None:
        """Reload a job after a restart, before workers connect. Raises LocalError if the queue is full."""
        if outcome is None:
            self.add(job, call, now, tries)
            # Allow time for a worker with this task to restart: it may have died together with the queue.
            self._ever_supported.add(self._jobs[job].task)
        else:
            self._outcomes[job] = outcome

    def asks(self, worker: bytes, room: int, now: float, tasks: frozenset[str] | None = None) -> list[Effect]:
        """Record that a worker, which can run `room` jobs at once, requests one more job. The request stays
        pending until a job is assigned to the worker or the worker is declared lost."""
        each = self._workers.setdefault(worker, _Worker())
        each.room = room
        each.requests += 1
        return self.heard(worker, now, tasks)

    def heard(self, worker: bytes, now: float, tasks: frozenset[str] | None = None) -> list[Effect]:
        """Record a worker's heartbeat, and register the worker if it is unknown."""
        # After a queue restart, a busy worker sends heartbeats before its first job request.
        self._workers.setdefault(worker, _Worker()).tasks = tasks
        if tasks and len(self._ever_supported) < _TASKS_MAX:
            self._ever_supported |= tasks
        watched = _heartbeat_id(worker)
        self._watched[watched] = worker
        self._watcher.join(watched, 0, now)
        return self._serve(now)

    def reported(self, worker: bytes, job: bytes, outcome: bytes, now: float) -> list[Effect]:
        """Record the result or error that a worker reports for a job."""
        each = self._jobs.get(job)
        if each is None:
            return []
        if not is_error(outcome) or is_given_up(outcome):
            return self._end(job, outcome)
        if each.worker != worker:
            return []  # the job has been reassigned
        each.tries_left -= 1
        if not each.tries_left:
            return self._end(job, outcome)
        self._withdraw(job)
        self._retry_at[job] = retry_at = now + each.pause_s
        heapq.heappush(self._retry_heap, (retry_at, job))
        each.pause_s = min(2 * each.pause_s, _RETRY_MAX_S)
        each.workers_lost = 0
        return [Retry(job, outcome)]

    def gone(self, worker: bytes, now: float) -> list[Effect]:
        """Remove a lost worker and requeue its jobs."""
        watched = _heartbeat_id(worker)
        self._watched.pop(watched, None)
        self._watcher.forget(watched)
        effects: list[Effect] = [Dismiss(worker)]
        # Reverse the order, because each job is inserted at the front.
        for job in reversed(self._workers.pop(worker, _Worker()).jobs):
            each = self._jobs[job]
            each.worker = None
            each.workers_lost += 1
            if each.workers_lost < self._tries_max:
                self._enqueue(job, in_front=True)
            else:
                error = ConnectionError(f"{self._tries_max} workers in a row died while running this job")
                effects += self._end(job, pack_error(error))
        return effects + self._serve(now)

    def tick(self, now: float, awaited: Container[bytes] = ()) -> list[Effect]:
        """Detect dead workers, requeue jobs that are due for a retry, and fail jobs that no worker can run.
        Call this after handling all pending messages. `awaited` holds the jobs that a producer waits for."""
        effects: list[Effect] = []
        for watched, state in self._watcher.poll(now):
            if state == heartbeat.DEAD:
                effects += self.gone(self._watched[watched], now)
        while self._retry_heap and self._retry_heap[0][0] <= now:
            retry_at, job = heapq.heappop(self._retry_heap)
            if self._retry_at.get(job) == retry_at:
                del self._retry_at[job]
                self._enqueue(job)
                effects += self._serve(now)
        if self._check_at is not None and now >= self._check_at:
            effects += self._refuse_unknown(now, awaited)
        return effects

    def wake_at(self) -> float | None:
        times = [self._watcher.wake_at(), self._check_at, *(at for at, _ in self._retry_heap[:1])]
        return min((at for at in times if at is not None), default=None)

    def _enqueue(self, job: bytes, *, in_front: bool = False) -> None:
        each = self._jobs[job]
        each.turn = -next(self._turns) if in_front else next(self._turns)
        waiting = self._waiting.setdefault(each.task, OrderedDict())
        waiting[job] = each
        waiting.move_to_end(job, last=not in_front)

    def _withdraw(self, job: bytes) -> None:
        each = self._jobs[job]
        if each.worker is not None:
            self._workers[each.worker].jobs.remove(job)
            each.worker = None
        elif job in self._waiting.get(each.task, ()):
            del self._waiting[each.task][job]
            if not self._waiting[each.task]:
                del self._waiting[each.task]
        else:
            self._retry_at.pop(job, None)

    def _next_match(self) -> tuple[bytes, bytes] | None:
        """Return the oldest queued job that an available worker can run, and the least loaded such worker."""
        matches = []
        for name, worker in self._workers.items():
            if worker.requests:
                for task in worker.supported_of(self._waiting):
                    job, each = next(iter(self._waiting[task].items()))
                    matches.append((each.turn, len(worker.jobs) / worker.room, worker.turn, job, name))
        return min(matches)[-2:] if matches else None

    def _serve(self, now: float) -> list[Effect]:
        given: list[Effect] = []
        while self._waiting and (found := self._next_match()):
            job, name = found
            each, worker = self._jobs[job], self._workers[name]
            self._withdraw(job)
            each.worker = name
            worker.jobs.append(job)
            worker.requests -= 1
            worker.turn = next(self._turns)
            given.append(Give(name, job, each.call))
        if self._waiting and self._check_at is None:
            self._check_at = now + LOOK_S
        return given

    def _refuse_unknown(self, now: float, awaited: Container[bytes]) -> list[Effect]:
        workers = self._workers.values()
        known = {task for worker in workers for task in worker.supported_of(self._waiting)}
        self._unknown_since = {
            task: self._unknown_since.get(task, now)
            for task in self._waiting
            if workers and task not in known
        }
        self._check_at = now + LOOK_S if self._unknown_since else None
        refused: list[Effect] = []
        for task, since in self._unknown_since.items():
            if now >= since + ABSENT_S:
                refused += self._refuse(task, list(self._waiting[task]))
            elif now >= since + UNKNOWN_S and task not in self._ever_supported:
                refused += self._refuse(task, [job for job in self._waiting[task] if job in awaited])
        return refused

    def _refuse(self, task: str, jobs: list[bytes]) -> list[Effect]:
        known = sorted({name for worker in self._workers.values() for name in worker.tasks or ()})
        outcome = pack_error(LookupError(f"unknown task {task!r}; available: {', '.join(known) or 'none'}"))
        for job in jobs:
            self._withdraw(job)
            del self._jobs[job]
        return [Refuse(job, task, outcome) for job in jobs]

    def _end(self, job: bytes, outcome: bytes) -> list[Effect]:
        self._withdraw(job)
        del self._jobs[job]
        self._outcomes[job] = outcome
        ended: list[Effect] = [End(job, outcome)]
        while len(self._outcomes) > self._results_max:
            oldest = next(iter(self._outcomes))
            del self._outcomes[oldest]
            ended.append(Forget(oldest))
        return ended

    def check(self) -> None:
        """Assert that each job is either running, queued or awaiting a retry, that the size limits hold, and
        that no job is queued while a worker could take it."""
        self._watcher.check()
        assert not self._jobs.keys() & self._outcomes.keys()
        assert len(self._jobs) <= self._jobs_max
        assert len(self._outcomes) <= self._results_max
        at_workers = [job for worker in self._workers.values() for job in worker.jobs]
        waiting = [job for jobs in self._waiting.values() for job in jobs]
        assert sorted([*at_workers, *waiting, *self._retry_at]) == sorted(self._jobs)
        assert self._retry_at.items() <= {(job, at) for at, job in self._retry_heap}
        assert self._next_match() is None
