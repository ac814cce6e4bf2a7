"""Stores or removes the pages of several callers as one batch, with a separate outcome for each caller.

A batch is atomic. If it is aborted because one caller cancelled or timed out, the other callers are retried
without that one. If it is rejected for a reason that may concern a single page, it is retried in halves. A
retry happens only once the old batch is certain never to take effect, so no call takes effect twice. Each
retry has fewer callers, so retries end. The pages of one call always stay together.
"""

from collections.abc import Callable
from math import inf
from typing import Any, Final, Self

from dws.client.batching.caller import Caller, Callers, OnDone, SharedOperation
from dws.client.batching.ticketed_put import TicketedPut
from dws.client.operation import Send
from dws.client.outbox import PutItem
from dws.client.outcome import ABORT_WAIT_S, NOT_ASKED, NOT_DECIDED, BatchOperation
from dws.client.upload import BatchResult, RemovePages
from dws.errors import (
    BadName,
    BadRequest,
    DwsError,
    Full,
    NeverStored,
    OutcomeUnknown,
    OverBound,
    Refused,
    TimedOut,
)
from dws.protocol.messages import Outcome, Reserved

#: Errors that fail a whole batch but may be caused by only some of its callers.
_CALLER_SPECIFIC_ERRORS: Final = (BadName, BadRequest, Full, NeverStored, OverBound, Refused)
#: A caller with less time left gets the batch's error, because a retry would only report a timeout.
_RETRY_MIN_S: Final = 0.1


class WriteCaller(Caller):
    """A pending put or removal whose pages may be written in one batch with those of other calls.

    The `items` of a removal have only a name.
    """

    def __init__(
        self, pending: Callers, items: list[PutItem], deadline: float, patience_s: float, now: float,
        on_done: OnDone, is_wanted: Callable[[], bool] | None,
    ) -> None:  # fmt: skip
        self.size_bytes = sum([item.size for item in items])
        pending.check_capacity(self.size_bytes)
        super().__init__(pending, [item.name for item in items], patience_s, now, on_done)
        pending.size_bytes += self.size_bytes
        self.items = items
        self.deadline = deadline
        self.is_wanted = is_wanted
        self.on_end: Callable[[Caller], None] | None = None
        self.is_overdue = False
        """True once the call has timed out and only waits to learn whether its write was committed."""

    def leave(self) -> None:
        super().leave()
        self._pending.size_bytes -= self.size_bytes
        if self.on_end is not None:
            self.on_end(self)

    @property
    def waits(self) -> bool:
        return not (self.finished or self.is_overdue) and (self.is_wanted is None or self.is_wanted())


class SharedWrite(SharedOperation[WriteCaller], BatchOperation):
    """A mixin that writes the pages of several callers as one batch. No two may name the same page."""

    def share(
        self, writers: list[WriteCaller], retry: Callable[[list[WriteCaller]], None],
        ended: Callable[[float], None] | None,
    ) -> Self:  # fmt: skip
        """Serve these callers.

        If the batch fails because of one caller, `retry` must run smaller batches. When this batch succeeds
        or fails, `ended` receives the time at which it last advanced.
        """
        self.serve(writers)
        self.writers = writers
        """All callers with pages in this batch, including those that have cancelled."""
        self.is_wanted = lambda: all(writer.waits for writer in writers)
        self._patience_s = max(writer.patience_s for writer in writers)
        self._retry = retry
        self._ended = ended
        return self

    def end_of(self, caller: WriteCaller) -> float:
        return min(caller.deadline, self._progress_at + caller.patience_s)

    def overdue(self, caller: WriteCaller, now: float) -> list[Send]:
        self.directory.changed(caller.names)
        if not self._may_be_decided:
            return super().overdue(caller, now)
        if caller.is_overdue or not self._heard_balancer:
            caller.fail(OutcomeUnknown(NOT_ASKED))
            return []
        caller.is_overdue = True
        caller.deadline, caller.patience_s = now + ABORT_WAIT_S, inf
        return self.give_up(TimedOut(NOT_DECIDED), now) if self._abort_error is None else []

    def fail(self, error: DwsError) -> None:
        self._end()
        if type(error) in _CALLER_SPECIFIC_ERRORS and len(self.writers) > 1:
            soon = self._progress_at + _RETRY_MIN_S
            rest = [writer for writer in self.callers if writer.waits and writer.deadline > soon]
            half = len(rest) // 2 if len(rest) == len(self.writers) else 0
            for some in filter(None, (rest[:half], rest[half:])):
                self._retry(some)
        super().fail(error)

    def _end(self) -> None:
        ended, self._ended = self._ended, None
        if ended is not None:
            ended(self._progress_at if self._progress_at < inf else self.began)


class SharedPut(SharedWrite, TicketedPut):
    def _take_reserved(self, message: Any, now: float) -> list[Send]:
        # Check here as well as before the Commit: unchanged pages get their new expiry without a Commit.
        if isinstance(message, Reserved) and not self.is_wanted():
            self._may_be_decided |= message.primary is None
            return self.cancelled_by_caller(now) or self.abort()
        return super()._take_reserved(message, now)

    def finish(self, result: BatchResult) -> None:
        super().finish(result)
        self._end()
        skipped, new = set(result.skipped), set(result.new or ())
        for writer in list(self.callers):
            own = [name for name in writer.names if name in skipped]
            own_new = None if result.new is None else [name for name in writer.names if name in new]
            writer.finish(BatchResult(result.version, own, result.copies, own_new))


class SharedRemoval(SharedWrite, RemovePages):
    def settled(self, outcome: Outcome) -> None:
        super().settled(outcome)
        self._end()
        missing = set(outcome.names)
        for writer in list(self.callers):
            writer.finish(len(set(writer.names) - missing))
