"""A gateway's small put, which takes one call to each web server and then one to the balancer.

The outcome of an earlier put has brought a ticket with the version and the servers. Nothing can become
visible until the ticket is redeemed, so after any failure the put begins anew in the ordinary way.
"""

from typing import Any, Final

from dws.client.operation import BALANCER_TIMEOUT_S, Send
from dws.client.outbox import Outbox
from dws.client.outcome import AWAIT_TIMEOUT_S
from dws.client.upload import PutBatch
from dws.errors import BadRequest
from dws.protocol.limits import INLINE_MAX_BYTES
from dws.protocol.messages import ANY, Commit, Committed, Error, Redeem, Ticket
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

    def refused(self, error: Any, now: float) -> list[Send]:
        # The leader may have changed to one of 0.7.0, which does not know the request.
        if self._ticket and isinstance(error, Error) and error.code == BadRequest.code:
            return self.await_()
        return super().refused(error, now)

    def _was_never(self, text: str, now: float) -> list[Send]:
        return self.begin_anew(now) if self._ticket else super()._was_never(text, now)
