"""Jobs that several workers share: each is given out again until its outcome is reported.

What lives here: where each job goes, which is tried again, and when. What must not: sockets, clocks,
disks, what a job does.

Guarantees
  - A job that was added ends once: with the outcome that a worker reports, or with an error, when tries_max
    workers were lost with it in a row, or it has raised and was given out so often.
  - A job is at one worker at a time, as far as is known: one that is silent for lost_after_s is given up, and
    its jobs are given to others, before all that wait.
  - One that raised is tried again after retry_after_s, then after twice that, and so on.
  - A worker gets a job when it asks, the least loaded one first. At most jobs_max jobs have not ended; the
    last results_max outcomes are kept.
What it cannot promise: that a job runs once. A silent worker may be alive, and one that dies may have done
all but the report. So jobs must be safe to repeat; of several reports the first counts.

Made of `patterns/pool.py`, which assigns jobs, and `patterns/heartbeat.py`, which watches workers.
"""

import heapq
from collections import Counter, deque
from hashlib import blake2b
from math import inf
from typing import Final, NamedTuple

from patterns import heartbeat, pool
from patterns.easy.values import is_error, pack_error
from patterns.errors import LocalError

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


Effect = Give | Dismiss | Retry | End | Forget


def _watched_as(worker: bytes) -> bytes:
    """The id that the watcher wants, whatever the worker's name is."""
    return blake2b(worker, digest_size=16).digest()


class _Job:
    __slots__ = ("call", "tries")

    def __init__(self, call: bytes) -> None:
        self.call = call
        self.tries = 0


class Backlog:
    """asks, heard: a worker is any name of its connection; one that was dismissed is a new one."""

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
        # The watcher also knows of idle workers, and is the quicker one to give up a silent one.
        self._watcher = heartbeat.Watcher(lost_after_s / 2, lost_after_s, lost_after_s, lost_after_s / 5)
        self._pool: pool.Pool[bytes, bytes] = pool.Pool(jobs_max, lost_after_s, lost_after_s, tries_max)
        # The workers that its ids stand for.
        self._watched: dict[bytes, bytes] = {}
        # Questions that wait for a job, and jobs that wait for a question, by worker.
        self._questions: Counter[bytes] = Counter()
        self._chosen: dict[bytes, deque[bytes]] = {}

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

    def add(self, job: bytes, call: bytes, now: float) -> list[Effect]:
        """Take a job in; one that is known is the same job. LocalError if there is no room."""
        if job in self:
            return []
        if not self.has_room():
            raise LocalError(f"{self._jobs_max} jobs have not ended")
        self._jobs[job] = _Job(call)
        return self._carry_out(self._pool.submit(job, inf, now))

    def restore(self, job: bytes, call: bytes, outcome: bytes | None, now: float) -> None:
        """A job that an earlier life had, before there are workers; LocalError if there is no room."""
        if outcome is None:
            self.add(job, call, now)
        else:
            self._outcomes[job] = outcome

    def asks(self, worker: bytes, room: int, now: float) -> list[Effect]:
        """It has a hand free, of `room`: one `Give` or `Dismiss` will answer."""
        watched = _watched_as(worker)
        self._watched[watched] = worker
        self._watcher.join(watched, 0, now)
        self._pool.heard(worker, now)
        self._questions[worker] += 1
        effects = self._carry_out(self._pool.add(worker, room, now))
        return effects + self._match(worker)

    def heard(self, worker: bytes, now: float) -> None:
        """Any sign of life."""
        watched = _watched_as(worker)
        if watched in self._watched:
            self._watcher.join(watched, 0, now)
            self._pool.heard(worker, now)

    def reported(self, worker: bytes, job: bytes, outcome: bytes, now: float) -> list[Effect]:
        """A worker has done it, or tried to."""
        each = self._jobs.get(job)
        if each is None:
            return []
        has_failed = is_error(outcome)
        if has_failed and self._pool.worker_of(job) != worker:
            return []  # somebody else tries it by now
        effects = self._carry_out(self._pool.ended(job, now))
        if not has_failed or each.tries >= self._tries_max:
            return effects + self._end(job, outcome)
        again_at = now + min(self._retry_after_s * 2.0 ** (each.tries - 1), _RETRY_MAX_S)
        self._again_at[job] = again_at
        heapq.heappush(self._resting, (again_at, job))
        return [*effects, Retry(job, outcome)]

    def gone(self, worker: bytes, now: float) -> list[Effect]:
        """Its connection broke."""
        watched = _watched_as(worker)
        self._watched.pop(watched, None)
        self._watcher.forget(watched)
        self._questions.pop(worker, None)
        self._chosen.pop(worker, None)
        return [Dismiss(worker), *self._carry_out(self._pool.remove(worker, now))]

    def tick(self, now: float) -> list[Effect]:
        """Call it only after every waiting message was handed in."""
        effects: list[Effect] = []
        for watched, state in self._watcher.poll(now):
            if state == heartbeat.DEAD:
                effects += self.gone(self._watched[watched], now)
        while self._resting and self._resting[0][0] <= now:
            again_at, job = heapq.heappop(self._resting)
            if self._again_at.get(job) == again_at:
                del self._again_at[job]
                effects += self._carry_out(self._pool.submit(job, inf, now))
        return effects + self._carry_out(self._pool.tick(now))

    def wake_at(self) -> float | None:
        times = [self._watcher.wake_at(), self._pool.wake_at(), *(at for at, _ in self._resting[:1])]
        return min((at for at in times if at is not None), default=None)

    def _carry_out(self, effects: list[pool.Effect[bytes, bytes]]) -> list[Effect]:
        done: list[Effect] = []
        for effect in effects:
            match effect:
                case pool.Send(job, worker):
                    self._chosen.setdefault(worker, deque()).append(job)
                    done += self._match(worker)
                case pool.Fail(job):
                    error = ConnectionError(f"{self._tries_max} workers ended while they had the job")
                    done += self._end(job, pack_error(error))
        return done

    def _match(self, worker: bytes) -> list[Effect]:
        """Questions and jobs of this worker, as far as there are both."""
        given: list[Effect] = []
        chosen = self._chosen.get(worker)
        while chosen and self._questions[worker]:
            job = chosen.popleft()
            each = self._jobs.get(job)
            if each is not None and self._pool.worker_of(job) == worker:
                self._questions[worker] -= 1
                each.tries += 1
                given.append(Give(worker, job, each.call))
        return given

    def _end(self, job: bytes, outcome: bytes) -> list[Effect]:
        del self._jobs[job]
        self._again_at.pop(job, None)
        self._outcomes[job] = outcome
        ended: list[Effect] = [End(job, outcome)]
        while len(self._outcomes) > self._results_max:
            oldest = next(iter(self._outcomes))
            del self._outcomes[oldest]
            ended.append(Forget(oldest))
        return ended

    def check(self) -> None:
        """No job has ended and not; bounds hold; no worker waits while jobs wait for it."""
        self._pool.check()
        self._watcher.check()
        assert not self._jobs.keys() & self._outcomes.keys()
        assert len(self._jobs) <= self._jobs_max
        assert len(self._outcomes) <= self._results_max
        assert self._again_at.keys() <= self._jobs.keys()
        assert self._again_at.items() <= {(job, at) for at, job in self._resting}
        assert not any(self._questions[worker] and jobs for worker, jobs in self._chosen.items())
