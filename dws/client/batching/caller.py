"""Base classes for client calls (such as `get`) that are served together by one network operation.

Each caller is notified exactly once, no later than its own deadline, unless it cancels first. A shared
operation ends when its last caller does.
"""

from collections.abc import Callable
from copy import copy
from math import inf
from typing import Any, Final, Generic, TypeVar

from dws.client.operation import Operation, Send
from dws.errors import DwsError, TryAgain
from dws.protocol.limits import MIB

#: Limits on one client's pending calls and on the bytes they write. Further calls raise TryAgain.
CALLERS_MAX: Final = 65_536
CALLERS_MAX_BYTES: Final = 256 * MIB

OnDone = Callable[["Caller"], None]


class Callers:
    """The pending calls of one client, in arrival order, and the number of bytes that they write."""

    def __init__(self) -> None:
        self.open: dict[Caller, None] = {}
        self.size_bytes = 0

    def check_capacity(self, size_bytes: int) -> None:
        """Raise TryAgain if one more write of this size would exceed the client's limit."""
        if self.size_bytes + size_bytes > CALLERS_MAX_BYTES:
            limit = f"{CALLERS_MAX_BYTES:,} bytes per client"
            raise TryAgain(f"too many pending writes (limit: {limit}); retry later")


class Caller:
    """One pending client call, such as a `get`, that can share its requests with other calls.

    `patience_s` is its idle timeout. Creating a Caller raises TryAgain if too many calls are pending.
    """

    __slots__ = (
        "_on_done", "_pending", "began", "deadline", "error", "finished", "names", "operation", "patience_s",
        "result",
    )  # fmt: skip

    def __init__(
        self, pending: Callers, names: list[str], patience_s: float, now: float, on_done: OnDone
    ) -> None:
        if len(pending.open) >= CALLERS_MAX:
            raise TryAgain(f"too many pending calls (limit: {CALLERS_MAX:,} per client); retry later")
        pending.open[self] = None
        self.names = names
        self.began = now
        self.deadline = now + patience_s
        self.patience_s = patience_s
        self.result: Any = None
        self.error: DwsError | None = None
        self.finished = False
        self.operation: SharedOperation[Any] | None = None
        """The network read or write that serves this call, or None while the call is queued."""
        self._pending = pending
        self._on_done = on_done

    def finish(self, result: Any) -> None:
        self.result = result
        self.leave()
        self._on_done(self)

    def fail(self, error: DwsError) -> None:
        # Each caller gets its own copy, because raising an exception adds to its traceback.
        self.error = copy(error)
        self.finish(None)

    def leave(self) -> None:
        self.finished = True
        del self._pending.open[self]
        if self.operation is not None:
            del self.operation.callers[self]
            self.operation = None


AnyCaller = TypeVar("AnyCaller", bound=Caller)


class SharedOperation(Operation, Generic[AnyCaller]):
    """A mixin that lets one read or write operation serve several callers, each with its own deadline.

    List it first among the base classes, and give the operation the deadline of the caller that waits
    longest.
    """

    def serve(self, callers: list[AnyCaller]) -> None:
        """Serve these calls, and take them away from any operation that served them before."""
        self.callers: dict[AnyCaller, None] = dict.fromkeys(callers)
        for caller in callers:
            if caller.operation is not None:
                del caller.operation.callers[caller]
            caller.operation = self
        self._next_timeout_at = -inf
        """The earliest time at which any of the calls that share this read or write can time out."""

    def end_of(self, caller: AnyCaller) -> float:
        """Return the time at which the caller times out. This time never moves earlier."""
        return caller.deadline

    def overdue(self, caller: AnyCaller, now: float) -> list[Send]:
        caller.fail(self.leaderless() or self.late())
        return []

    def wake_at(self) -> float:
        return min(max(self._next_timeout_at, self.began), super().wake_at())

    def tick(self, now: float) -> list[Send]:
        sends = []
        if now >= self._next_timeout_at and not self.finished:
            ends = {caller: self.end_of(caller) for caller in self.callers}
            for caller in [caller for caller, end in ends.items() if now >= end]:
                sends += self.overdue(caller, now)
                ends[caller] = inf if caller.finished else self.end_of(caller)
            self._next_timeout_at = min(ends.values(), default=inf)
            if not self.callers:
                self.fail(self.late())
        return sends + super().tick(now)

    def fail(self, error: DwsError) -> None:
        super().fail(error)
        for caller in list(self.callers):
            caller.fail(error)
