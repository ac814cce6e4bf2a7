"""Jobs that several workers share: each is given out again until its outcome is reported.

What lives here: where each job goes, which is tried again, and when. What must not: sockets, clocks,
disks, what a job does.

Guarantees
  - A job that was added ends once: with the value that a worker reports, or with an error, when its task gave
    up or has raised `tries` times, or tries_max workers were lost with it in a row.
  - A job is at one worker at a time, as far as is known: one that is silent for lost_after_s is given up, and
    its jobs are given to others, before all that wait.
  - One that raised is tried again after retry_after_s, then after twice that, and so on.
  - A worker gets a job when it asks, the least loaded one first, and only of tasks that it knows.
  - While there are workers and none knows a task, its jobs are refused: after UNKNOWN_S if a producer is
    there to be told and no worker ever knew it, else after ABSENT_S. They can be added again.
  - At most jobs_max jobs have not ended; the last results_max outcomes are kept.
What it cannot promise: that a job runs once. A silent worker may be alive, and one that dies may have done
all but the report. So jobs must be safe to repeat; of several reports the first counts.

Workers are watched by `patterns/heartbeat.py`.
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

#: Workers that were started together, or that connect to a queue anew, are there within this of each other.
UNKNOWN_S: Final = 1.0
#: Time to start a worker again which was the only one to know a task.
ABSENT_S: Final = 600.0
#: How often it is looked whether workers know the tasks that wait.
LOOK_S: Final = 0.25
#: Names that are remembered of tasks which workers have known.
_TASKS_MAX: Final = 10_000
#: The longest pause before a job is tried again.
_RETRY_MAX_S: Final = 300.0


class Give(NamedTuple):
    """Answer one of this worker's questions with this job."""

    worker: bytes
    job: bytes
    call: bytes


class Dismiss(NamedTuple):
    """It was silent for too long: whatever it asked is void. If it lives after all, it asks again."""

    worker: bytes


class Retry(NamedTuple):
    """A worker raised: the job is tried again later."""

    job: bytes
    outcome: bytes


class End(NamedTuple):
    job: bytes
    outcome: bytes


class Forget(NamedTuple):
    """The job's outcome is kept no longer."""

    job: bytes


class Refuse(NamedTuple):
    """No worker knows the task: the job has ended, and is forgotten."""

    job: bytes
    task: str
    outcome: bytes


Effect = Give | Dismiss | Retry | End | Forget | Refuse


def _watched_as(worker: bytes) -> bytes:
    """The id that the watcher wants, whatever the worker's name is."""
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
        # Of those that wait, the lowest is next.
        self.turn = 0


class _Worker:
    __slots__ = ("jobs", "questions", "room", "tasks", "turn")

    def __init__(self) -> None:
        self.tasks: frozenset[str] | None = None
        self.room = 1
        self.questions = 0
        self.jobs: list[bytes] = []
        # Of equally loaded ones, the lowest is next.
        self.turn = 0

    def known_of(self, tasks: Iterable[str]) -> Iterable[str]:
        return tasks if self.tasks is None else self.tasks.intersection(tasks)


class Backlog:
    """asks, heard: a worker is any name of its connection; one that was dismissed is a new one. tasks: those
    that it knows; None if it does not say, and is given any."""

    def __init__(
        self, jobs_max: int, results_max: int, tries_max: int, retry_after_s: float, lost_after_s: float
    ) -> None:
        self._jobs_max = jobs_max
        self._results_max = results_max
        self._tries_max = tries_max
        self._retry_after_s = retry_after_s
        self._jobs: dict[bytes, _Job] = {}
        self._outcomes: dict[bytes, bytes] = {}
        # Those that raised: when each is tried again; and the order of these times, with some that ended.
        self._again_at: dict[bytes, float] = {}
        self._resting: list[tuple[float, bytes]] = []
        # Those that wait for a worker, by task, in turn.
        self._waiting: dict[str, OrderedDict[bytes, _Job]] = {}
        self._turns = count(1)
        self._workers: dict[bytes, _Worker] = {}
        self._watcher = heartbeat.Watcher(lost_after_s / 2, lost_after_s, lost_after_s, lost_after_s / 5)
        # The workers that its ids stand for.
        self._watched: dict[bytes, bytes] = {}
        self._once_known: set[str] = set()
        self._unknown_since: dict[str, float] = {}
        self._look_at: float | None = None

    def __len__(self) -> int:
        """Jobs that have not ended."""
        return len(self._jobs)

    def __contains__(self, job: bytes) -> bool:
        """Whether it is known, ended or not."""
        return job in self._jobs or job in self._outcomes

    def has_room(self) -> bool:
        return len(self._jobs) < self._jobs_max

    def outcome(self, job: bytes) -> bytes | None:
        return self._outcomes.get(job)

    def tries(self, job: bytes) -> int | None:
        """Return the `tries` that a job was submitted with; None if it has none, or has ended."""
        return self._jobs[job].tries if job in self._jobs else None

    def add(self, job: bytes, call: bytes, now: float, tries: int | None = None) -> list[Effect]:
        """Take a job in; one that is known is the same job. tries: how often it may raise, if not tries_max.

        LocalError if there is no room, RemoteError if it is no call.
        """
        if job in self:
            return []
        if not self.has_room():
            raise LocalError(f"{self._jobs_max} jobs have not ended")
        self._jobs[job] = _Job(call, tries, self._tries_max, self._retry_after_s)
        self._enqueue(job)
        return self._serve(now)

    def restore(
        self, job: bytes, call: bytes, outcome: bytes | None, now: float, tries: int | None = None
    ) -> None:
        """A job that an earlier life had, before there are workers; LocalError if there is no room."""
        if outcome is None:
            self.add(job, call, now, tries)
            # Its worker may have died together with the queue.
            self._once_known.add(self._jobs[job].task)
        else:
            self._outcomes[job] = outcome

    def asks(self, worker: bytes, room: int, now: float, tasks: frozenset[str] | None = None) -> list[Effect]:
        """It has a hand free, of `room`: one `Give` or `Dismiss` will answer."""
        each = self._workers.setdefault(worker, _Worker())
        each.room = room
        each.questions += 1
        return self.heard(worker, now, tasks)

    def heard(self, worker: bytes, now: float, tasks: frozenset[str] | None = None) -> list[Effect]:
        """Any sign of life; also of one that has not asked, since it is busy for an earlier life."""
        self._workers.setdefault(worker, _Worker()).tasks = tasks
        if tasks and len(self._once_known) < _TASKS_MAX:
            self._once_known |= tasks
        watched = _watched_as(worker)
        self._watched[watched] = worker
        self._watcher.join(watched, 0, now)
        return self._serve(now)

    def reported(self, worker: bytes, job: bytes, outcome: bytes, now: float) -> list[Effect]:
        """A worker has done it, or tried to."""
        each = self._jobs.get(job)
        if each is None:
            return []
        if not is_error(outcome) or is_given_up(outcome):
            return self._end(job, outcome)
        if each.worker != worker:
            return []  # somebody else tries it by now
        each.tries_left -= 1
        if not each.tries_left:
            return self._end(job, outcome)
        self._withdraw(job)
        self._again_at[job] = again_at = now + each.pause_s
        heapq.heappush(self._resting, (again_at, job))
        each.pause_s = min(2 * each.pause_s, _RETRY_MAX_S)
        each.workers_lost = 0
        return [Retry(job, outcome)]

    def gone(self, worker: bytes, now: float) -> list[Effect]:
        """Its connection broke."""
        watched = _watched_as(worker)
        self._watched.pop(watched, None)
        self._watcher.forget(watched)
        effects: list[Effect] = [Dismiss(worker)]
        # The last one first, since each goes to the front.
        for job in reversed(self._workers.pop(worker, _Worker()).jobs):
            each = self._jobs[job]
            each.worker = None
            each.workers_lost += 1
            if each.workers_lost < self._tries_max:
                self._enqueue(job, in_front=True)
            else:
                error = ConnectionError(f"{self._tries_max} workers ended while they had the job")
                effects += self._end(job, pack_error(error))
        return effects + self._serve(now)

    def tick(self, now: float, awaited: Container[bytes] = ()) -> list[Effect]:
        """Call it only after every waiting message was handed in. awaited: jobs whose producer is there."""
        effects: list[Effect] = []
        for watched, state in self._watcher.poll(now):
            if state == heartbeat.DEAD:
                effects += self.gone(self._watched[watched], now)
        while self._resting and self._resting[0][0] <= now:
            again_at, job = heapq.heappop(self._resting)
            if self._again_at.get(job) == again_at:
                del self._again_at[job]
                self._enqueue(job)
                effects += self._serve(now)
        if self._look_at is not None and now >= self._look_at:
            effects += self._refuse_unknown(now, awaited)
        return effects

    def wake_at(self) -> float | None:
        times = [self._watcher.wake_at(), self._look_at, *(at for at, _ in self._resting[:1])]
        return min((at for at in times if at is not None), default=None)

    def _enqueue(self, job: bytes, *, in_front: bool = False) -> None:
        each = self._jobs[job]
        each.turn = -next(self._turns) if in_front else next(self._turns)
        waiting = self._waiting.setdefault(each.task, OrderedDict())
        waiting[job] = each
        waiting.move_to_end(job, last=not in_front)

    def _withdraw(self, job: bytes) -> None:
        """From wherever it is: at a worker, waiting for one, or resting."""
        each = self._jobs[job]
        if each.worker is not None:
            self._workers[each.worker].jobs.remove(job)
            each.worker = None
        elif job in self._waiting.get(each.task, ()):
            del self._waiting[each.task][job]
            if not self._waiting[each.task]:
                del self._waiting[each.task]
        else:
            self._again_at.pop(job, None)

    def _next_match(self) -> tuple[bytes, bytes] | None:
        """The first job that a worker which asks can do, and the least loaded such worker."""
        matches = []
        for name, worker in self._workers.items():
            if worker.questions:
                for task in worker.known_of(self._waiting):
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
            worker.questions -= 1
            worker.turn = next(self._turns)
            given.append(Give(name, job, each.call))
        if self._waiting and self._look_at is None:
            self._look_at = now + LOOK_S
        return given

    def _refuse_unknown(self, now: float, awaited: Container[bytes]) -> list[Effect]:
        workers = self._workers.values()
        known = {task for worker in workers for task in worker.known_of(self._waiting)}
        self._unknown_since = {
            task: self._unknown_since.get(task, now)
            for task in self._waiting
            if workers and task not in known
        }
        self._look_at = now + LOOK_S if self._unknown_since else None
        refused: list[Effect] = []
        for task, since in self._unknown_since.items():
            if now >= since + ABSENT_S:
                refused += self._refuse(task, list(self._waiting[task]))
            elif now >= since + UNKNOWN_S and task not in self._once_known:
                refused += self._refuse(task, [job for job in self._waiting[task] if job in awaited])
        return refused

    def _refuse(self, task: str, jobs: list[bytes]) -> list[Effect]:
        known = sorted({name for worker in self._workers.values() for name in worker.tasks or ()})
        outcome = pack_error(LookupError(f"no task {task!r}; there are: {', '.join(known) or 'none'}"))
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
        """A job is in one place; bounds hold; no worker waits while jobs wait for it."""
        self._watcher.check()
        assert not self._jobs.keys() & self._outcomes.keys()
        assert len(self._jobs) <= self._jobs_max
        assert len(self._outcomes) <= self._results_max
        at_workers = [job for worker in self._workers.values() for job in worker.jobs]
        waiting = [job for jobs in self._waiting.values() for job in jobs]
        assert sorted([*at_workers, *waiting, *self._again_at]) == sorted(self._jobs)
        assert self._again_at.items() <= {(job, at) for at, job in self._resting}
        assert self._next_match() is None
