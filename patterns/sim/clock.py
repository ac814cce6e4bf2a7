"""A virtual clock for discrete-event simulation: a heap of (time, sequence, action), executed in order.

Nothing sleeps or runs concurrently. Events with the same time run in the order in which they were scheduled,
so a run is identical every time and on every host.
"""

import hashlib
import struct
from collections.abc import Callable
from heapq import heappop, heappush
from math import inf
from typing import Any, Final

Action = Callable[..., None]

_DIGEST_BYTES: Final = 16
_PENDING_EVENTS: Final = 256
#: Only this prefix of each frame is hashed. Bulk data is already identified by a digest that precedes it.
_FRAME_BYTES: Final = 4096


class Clock:
    """Runs scheduled events in virtual time, starting at `now` seconds."""

    def __init__(self, now: float = 0.0) -> None:
        self.now = now
        self.executed = 0
        """The number of events executed so far, including the one that is running."""
        self.trace: Trace | None = None
        """An optional recorder that hashes each simulation event just before the event runs."""
        self.after_event: Callable[[], None] | None = None
        """Called after every event, typically to check invariants."""
        self._heap: list[tuple[float, int, Action, tuple[Any, ...]]] = []
        self._sequence = 0

    def __len__(self) -> int:
        return len(self._heap)

    def at(self, when: float, action: Action, *args: Any) -> None:
        """Schedule the action for time `when`, or as soon as possible if that time has passed."""
        self._sequence += 1
        heappush(self._heap, (when if when > self.now else self.now, self._sequence, action, args))

    def after(self, delay_s: float, action: Action, *args: Any) -> None:
        self._sequence += 1
        heappush(self._heap, (self.now + max(0.0, delay_s), self._sequence, action, args))

    def next_at(self) -> float:
        """Return the time of the next event, or infinity if there is none."""
        return self._heap[0][0] if self._heap else inf

    def run(self, until: float, stop: Callable[[], bool] | None = None) -> bool:
        """Run the scheduled events up to time `until`. Return True, early, if `stop()` becomes true."""
        heap, trace, after_event = self._heap, self.trace, self.after_event
        while heap and heap[0][0] <= until:
            self.now, _, action, args = heappop(heap)
            self.executed += 1
            if trace is not None:
                trace.event(self.now, action)
            action(*args)
            if after_event is not None:
                after_event()
            if stop is not None and stop():
                return True
        self.now = max(self.now, until)
        return stop is not None and stop()


class Trace:
    """A running hash of a simulation: the time and action of each event, and each message.

    Two runs with the same digest executed the same actions at the same times with the same bytes.
    """

    def __init__(self) -> None:
        self._hash = hashlib.blake2b(digest_size=_DIGEST_BYTES)
        # Events and frames are buffered, because hashing in batches is cheaper than hashing each item.
        self._times: list[float] = []
        self._names: list[str] = []
        self._frames: list[bytes] = []
        self._lengths: list[int] = []

    def event(self, now: float, action: Action) -> None:
        self._times.append(now)
        self._names.append(action.__qualname__)
        if len(self._times) == _PENDING_EVENTS:
            self._flush()

    def message(self, frames: tuple[Any, ...]) -> None:
        """Record a delivered message: the length and the first bytes of each `bytes` frame."""
        for frame in frames:
            if isinstance(frame, bytes):
                self._lengths.append(len(frame))
                self._frames.append(frame if len(frame) <= _FRAME_BYTES else frame[:_FRAME_BYTES])

    def hexdigest(self) -> str:
        """Return the hash of the simulation's events and messages so far, for comparing two runs."""
        self._flush()
        return self._hash.hexdigest()

    def _flush(self) -> None:
        counts = (len(self._times), len(self._lengths))
        self._hash.update(struct.pack(f">2Q{counts[0]}d{counts[1]}Q", *counts, *self._times, *self._lengths))
        self._hash.update("\n".join(self._names).encode())
        self._hash.update(b"".join(self._frames))
        self._times.clear()
        self._names.clear()
        self._frames.clear()
        self._lengths.clear()
