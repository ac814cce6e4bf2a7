"""A gateway's unused tickets, and the receipts that it has yet to pass on to the balancer."""

from collections import deque
from collections.abc import Collection
from math import inf
from typing import Final, NamedTuple

from dws.protocol.limits import BATCH_MAX_PAGES, RECEIPTS_MAX, TICKET_S
from dws.protocol.messages import Stored, Ticket

#: The maximum number of unused tickets. Concurrent batches each bring one.
_HELD_MAX: Final = 4


class _Held(NamedTuple):
    ticket: Ticket
    until: float
    changed: set[str]


class Tickets:
    def __init__(self) -> None:
        self.paused_until = -inf
        self.receipts: deque[Stored] = deque(maxlen=RECEIPTS_MAX)
        """The next request takes all receipts, so that those of each server reach the balancer in order."""
        self._held: deque[_Held] = deque(maxlen=_HELD_MAX)

    def add(self, ticket: Ticket, now: float) -> None:
        self._held.append(_Held(ticket, now + TICKET_S / 2, set()))

    def changed(self, names: Collection[str]) -> None:
        """Note pages that this client has written, for which the balancer would refuse the held tickets."""
        for held in self._held:
            held.changed.update(names)
        while self._held and len(self._held[0].changed) > BATCH_MAX_PAGES:
            self._held.popleft()

    def take(self, names: Collection[str], now: float) -> Ticket | None:
        """Remove and return the newest ticket, if it is good for these pages."""
        if not self._held or now < self.paused_until:
            return None
        ticket, until, changed = self._held.pop()
        return ticket if now < until and changed.isdisjoint(names) else None
