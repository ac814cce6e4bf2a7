"""At-least-once job delivery over PUSH/PULL: a job is reissued until it is reported as done.

The epoch is the start number of the dispatching process, and the incarnation that of a worker process. The
realm is the id of their service or cluster.

Guarantees
  - The dispatcher keeps a job until `done` is called. A lost job is resent after reissue_s with a new number.
  - The worker's filter (`Gate`) accepts only increasing job numbers, and only for the current epoch and its
    own incarnation, so late or duplicate frames have no effect.
  - At most `window` jobs are in flight. The rest wait in a bounded backlog.
Not guaranteed: exactly-once execution. A job whose report was lost runs again, so jobs must be idempotent.

Epochs must increase. Keep one dispatcher per worker for a whole epoch, because job numbers must not restart
within an epoch.

Frame, big endian:
  0  u8   signature 0xD9      4  16 B realm            28 u64 target's incarnation
  1  u8   version 1           20 u64  epoch            36 u64 number
  2  u16  0                                            44     body

Based on the zguide's "ventilator, worker, sink", which loses the jobs already pushed to a worker that dies.
"""

import struct
from collections import Counter, deque
from collections.abc import Hashable
from typing import Final, Generic, TypeVar

from patterns.errors import LocalError, RemoteError
from patterns.ids import InRealm, demand_id

SIGNATURE: Final = 0xD9
VERSION: Final = 1
HEADER: Final = struct.Struct(">BBH16sQQQ")
HEADER_BYTES: Final = HEADER.size

WAITING, ISSUED = "waiting", "issued"

#: (state, event) → next state. A new job starts as WAITING. None means that the job is removed.
TRANSITIONS: Final[dict[tuple[str, str], str | None]] = {
    (WAITING, "issue"): ISSUED,
    (WAITING, "done"): None,
    (ISSUED, "overdue"): WAITING,
    (ISSUED, "worker changed"): WAITING,
    (ISSUED, "done"): None,
}

_HISTORY: Final = 32

Key = TypeVar("Key", bound=Hashable)


class _Job:
    __slots__ = ("body", "overdue_at")

    def __init__(self, body: bytes) -> None:
        self.body = body
        self.overdue_at = 0.0


class Dispatcher(Generic[Key]):
    """Queues jobs for one worker and resends them until the worker reports them as done.

    Args:
        realm: The 16-byte id of the service or cluster. The worker's `Gate` must use the same id.
        window: Maximum jobs in flight. More hides latency; fewer means less repeated work after a loss.
        backlog_max: Maximum number of jobs, waiting or in flight. Adding more raises LocalError.
        reissue_s: Time to wait for a report before resending a job. Make it longer than a typical job, or
            work is done twice.
    """

    def __init__(self, realm: bytes, epoch: int, window: int, backlog_max: int, reissue_s: float) -> None:
        if window < 1 or backlog_max < window or reissue_s <= 0:
            raise LocalError("arguments must satisfy 1 <= window <= backlog_max and reissue_s > 0")
        self._realm = demand_id("realm", realm)
        self._epoch = epoch
        self._window = window
        self._backlog_max = backlog_max
        self._reissue_s = reissue_s
        self._incarnation: int | None = None
        self._number = 0
        self._waiting: dict[Key, _Job] = {}
        # Ordered by issue time, which is also the order in which jobs become overdue.
        self._issued: dict[Key, _Job] = {}
        # A job's state is given by the dict that contains it.
        self._by_state = {WAITING: self._waiting, ISSUED: self._issued}
        self.counters: Counter[str] = Counter()
        self._history: deque[str] = deque(maxlen=_HISTORY)

    def __len__(self) -> int:
        return len(self._waiting) + len(self._issued)

    def __contains__(self, key: Key) -> bool:
        return key in self._waiting or key in self._issued

    def has_room(self) -> bool:
        return len(self) < self._backlog_max

    def add(self, key: Key, body: bytes) -> None:
        """Queue a job, unless a job with the same key is already waiting or in flight."""
        if key in self:
            return
        if not self.has_room():
            raise LocalError(f"job backlog is full (limit: {self._backlog_max} jobs)", self._history)
        self._waiting[key] = _Job(body)

    def done(self, key: Key) -> bool:
        """Remove a job that has completed or is no longer needed. Return False if the key is unknown."""
        if key not in self:
            return False
        self._step(key, "done")
        return True

    def worker(self, incarnation: int | None) -> None:
        """Record that the worker has started or stopped, and requeue the jobs sent to its previous process.
        `incarnation` is a number that changes with each restart of the worker, or None while it is down."""
        if incarnation == self._incarnation:
            return
        self._incarnation = incarnation
        behind = list(self._waiting)
        for key in list(self._issued):
            self._step(key, "worker changed")
        for key in behind:
            self._waiting[key] = self._waiting.pop(key)
        self._history.append(f"worker is {incarnation}")

    def poll(self, now: float) -> list[bytes]:
        """Return the job frames to send now, including reissues of overdue jobs."""
        if self._incarnation is None:
            return []
        self._requeue_overdue(now)
        frames = []
        while self._waiting and len(self._issued) < self._window:
            job = self._step(next(iter(self._waiting)), "issue")
            job.overdue_at = now + self._reissue_s
            self._number += 1
            self.counters["issued"] += 1
            frames.append(self._frame(job.body))
        return frames

    def wake_at(self) -> float | None:
        """Return when the next in-flight job becomes overdue, or None if no job is in flight."""
        for job in self._issued.values():
            return job.overdue_at
        return None

    def _step(self, key: Key, event: str) -> _Job:
        before = WAITING if key in self._waiting else ISSUED
        after = TRANSITIONS[before, event]
        job = self._by_state[before].pop(key)
        self._history.append(f"{key!r} {before} --{event}--> {after or 'gone'}")
        if after is not None:
            self._by_state[after][key] = job
        return job

    def _requeue_overdue(self, now: float) -> None:
        overdue = []
        for key, job in self._issued.items():
            if job.overdue_at > now:
                break
            overdue.append(key)
        for key in overdue:
            self._step(key, "overdue")
            self.counters["overdue"] += 1

    def _frame(self, body: bytes) -> bytes:
        assert self._incarnation is not None
        header = HEADER.pack(SIGNATURE, VERSION, 0, self._realm, self._epoch, self._incarnation, self._number)
        return header + body

    def check(self) -> None:
        """Assert that no job is both queued and sent, size limits hold, and sent jobs are in time order."""
        assert not self._waiting.keys() & self._issued.keys()
        assert len(self._issued) <= self._window
        assert len(self) <= self._backlog_max
        times = [job.overdue_at for job in self._issued.values()]
        assert times == sorted(times)


class Gate(InRealm):
    """A worker-side filter that drops duplicate, late and misaddressed job frames."""

    def __init__(self, realm: bytes, incarnation: int) -> None:
        self.realm = realm
        self._incarnation = incarnation
        self._epoch: int | None = None
        self._last_accepted = 0
        self.counters: Counter[str] = Counter()
        self._history: deque[str] = deque(maxlen=_HISTORY)

    def welcome(self, realm: bytes, epoch: int) -> None:
        """Make the worker accept jobs only from this cluster (`realm`) and this run of the job dispatcher.
        `epoch` identifies the run: it increases each time the dispatcher restarts."""
        self.realm = realm
        if epoch != self._epoch:
            self._epoch = epoch
            # Job numbers restart in a new epoch.
            self._last_accepted = 0
            self._history.append(f"epoch {epoch}")

    def accept(self, frame: bytes) -> memoryview | None:
        """Return the body of a job frame if the worker should run the job. Raise RemoteError if malformed.

        Return None if the frame is a duplicate, was overtaken by a newer job, belongs to another cluster, or
        was not sent between the current runs of the dispatcher and this worker (one of them has restarted).
        """
        if len(frame) < HEADER_BYTES:
            raise RemoteError(f"job frame is too short: {len(frame)} bytes", self._history)
        signature, version, _, realm, epoch, incarnation, number = HEADER.unpack_from(frame)
        if (signature, version) != (SIGNATURE, VERSION):
            raise RemoteError(f"not a job frame: it starts with {frame[:4].hex()}", self._history)
        if realm != self._realm or epoch != self._epoch or incarnation != self._incarnation:
            self.counters["not-for-us"] += 1
            self._history.append(
                f"misaddressed job {number}: sent for dispatcher start {epoch} and worker start {incarnation}"
            )
            return None
        if number <= self._last_accepted:
            self.counters["passed"] += 1
            self._history.append(f"late or duplicate job {number}")
            return None
        self._last_accepted = number
        self._history.append(f"accepted job {number}")
        return memoryview(frame)[HEADER_BYTES:]
