"""Stores or removes the pages of several callers as one batch, with a separate outcome for each caller.

A batch is atomic. If it is aborted because one caller cancelled or timed out, the other callers are retried
without that one. If it is rejected for a reason that may concern a single page, it is retried in halves. A
retry happens only once the old batch is certain never to take effect, so no call takes effect twice. Each
retry has fewer callers, so retries end. The pages of one call always stay together.

A gateway's small put uses a ticket from an earlier put, which has the version and the servers. It then takes
one call to each web server and one to the balancer. Nothing can become visible until the ticket is redeemed,
so after any failure the put begins anew in the ordinary way.
"""

from collections.abc import Callable
from math import inf
from typing import Any, Final, Self

from dws.client.batching.caller import Caller, Callers, OnDone, SharedOperation
from dws.client.operation import BALANCER_TIMEOUT_S, Send
from dws.client.outbox import Outbox, PutItem
from dws.client.outcome import ABORT_WAIT_S, AWAIT_TIMEOUT_S, NOT_ASKED, NOT_DECIDED, BatchOperation
from dws.client.upload import BatchResult, PutBatch, RemovePages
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
from dws.protocol.limits import INLINE_MAX_BYTES
from dws.protocol.messages import ANY, Commit, Committed, Outcome, Redeem, Reserved, Ticket
from dws.protocol.names import RESERVED_PREFIX, epoch_of

#: After this time, the balancer has the batch copied instead of waiting for a server.
_STORE_TIMEOUT_S: Final = 1.0
#: After a timeout, tickets are not used for this long, because an ordinary put adapts to a slow link.
_PAUSE_S: Final = 10.0


class TicketedPut(PutBatch):
    """A put that uses a ticket if it can, and otherwise asks for one."""

    _ticket: Ticket | None = None
    _replies = _copies_stored = 0

    def start(self, now: float) -> list[Send]:
        self._wants_ticket = self.directory.is_node and self._may_precede_checks()
        is_first = self._wants_ticket and not self._attempt
        ticket = self._ticket = self.directory.tickets.take(self.names, now) if is_first else None
        if ticket is None:
            return super().start(now)
        self._attempt, self._progress_at, self._epoch = 1, now, epoch_of(ticket.version)
        if not self.is_wanted():
            return self.cancelled_by_caller(now)
        outbox = Outbox(self._items, set(), ticket.version)
        pages, data, sends = outbox.commit_pages(), outbox.whole(), []
        for server in ticket.servers:
            self.directory.servers[server.number] = server
            commit = Commit(self._batch, ticket.version, server.incarnation, pages, True, self._copies, True)
            sends.append(Send(server.number, commit, ("stored", 1), _STORE_TIMEOUT_S, data))
        return sends

    def _may_precede_checks(self) -> bool:
        """Return True if the pages may be stored before the balancer has seen them.

        The balancer might skip or refuse other pages, and a rebuild of its catalog could then find them.
        """
        for it in self._items:
            is_plain = it.is_forced and it.condition == ANY and it.lock is None
            if not (is_plain and it.digest and it.size <= INLINE_MAX_BYTES) or RESERVED_PREFIX in it.name:
                return False
        return True

    def is_balancer_request(self, kind: str) -> bool:
        return kind != "stored" and super().is_balancer_request(kind)

    def take(self, tag: Any, message: Any, now: float) -> list[Send]:
        if tag[0] != "stored":
            return super().take(tag, message, now)
        if isinstance(message, Committed):
            self._copies_stored += 1
            if message.receipt is not None:
                self.directory.tickets.receipts.append(message.receipt)
        return self._count_reply(now)

    def missed(self, tag: Any, now: float) -> list[Send]:
        if tag[0] != "stored":
            return super().missed(tag, now)
        self.directory.tickets.paused_until = now + _PAUSE_S
        return self._count_reply(now)

    def _count_reply(self, now: float) -> list[Send]:
        """Redeem the ticket once all of its servers have replied or timed out."""
        ticket, receipts = self._ticket, self.directory.tickets.receipts
        assert ticket is not None
        self._replies += 1
        if self._replies < len(ticket.servers):
            return []
        if not self._copies_stored:
            return self.begin_anew(now)
        if not self.is_wanted():
            return self.cancelled_by_caller(now)
        self._may_be_decided, self._awaiting = True, self._attempt
        request = Redeem(
            self._batch, self._epoch, self._pages(), self._copies, self._left_s(now), keep_s=self._keep_s,
            wants_ticket=True, version=ticket.version, receipts=list(receipts),
            is_whole=self._copies_stored == self._replies, patience_s=AWAIT_TIMEOUT_S,
        )  # fmt: skip
        receipts.clear()
        return [self.to_balancer(request, ("await", self._attempt), AWAIT_TIMEOUT_S + BALANCER_TIMEOUT_S)]

    def place(self, now: float) -> list[Send]:
        self._ticket = None  # its servers have lost the batch, which now continues like any other
        return super().place(now)

    def resume(self, now: float) -> list[Send]:
        # Reserving could give the batch a second version, while a server is still storing the first.
        return self.await_() if self._ticket and self._abort_error is None else super().resume(now)

    def _was_never(self, text: str, now: float) -> list[Send]:
        return self.begin_anew(now) if self._ticket else super()._was_never(text, now)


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
