"""Listings: names in order, a page of them at a time.

What lives here: when a `list` is answered. What must not: how names are kept in order (order.py).

Lookups go before listings: what a listing takes is done in steps, one a Tick, which this asks for at once. So
a lookup waits for one step, or for the records of one answer, at the most. An answer without a delimiter
is of one moment; one with it may take several steps, between which pages come and go.
"""

from collections import deque
from math import inf

from dws.balancer.catalog import Catalog
from dws.effects import Answer, Effects
from dws.limits import LIST_MAX_ENTRIES
from dws.messages import List, Listing


class Listings:
    """due: when it wants a Tick at the latest.
    is_ordering: whether many names are being put in order.
    """

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog
        self._waiting: deque[tuple[int, List, Listing]] = deque()
        """Each with its answer so far. Bounded by how many answers a node may owe."""
        self._told = 0
        """Records since the last step."""
        self.due = inf
        self.is_ordering = False

    def asked(self, token: int, message: List, now: float) -> Effects:
        listing = Listing([], False, [], message.delimiter)
        is_its_turn = not self._waiting and self._told < LIST_MAX_ENTRIES
        if is_its_turn and self._order() and self._fill(listing, message):
            return [Answer(token, listing)]
        self._waiting.append((token, message, listing))
        self.due = now
        return []

    def step(self, now: float) -> Effects:
        self._told = 0
        effects: Effects = []
        if self._waiting and self._order():
            token, message, listing = self._waiting[0]
            if self._fill(listing, message):
                self._waiting.popleft()
                effects.append(Answer(token, listing))
        self.due = now if self._waiting else inf
        return effects

    def _order(self) -> bool:
        is_done = self._catalog.order_names()
        self.is_ordering = not is_done
        return is_done

    def _fill(self, listing: Listing, message: List) -> bool:
        """Add what one step finds. Whether the answer is complete."""
        prefix, delimiter = message.prefix, message.delimiter
        room = message.limit - len(listing.records) - len(listing.folders)
        names, listing.more = self._catalog.names_from(prefix, listing.last or message.after, room, delimiter)
        self._told += len(names)
        for name in names:
            if delimiter and name.endswith(delimiter, len(prefix)):
                listing.folders.append(name)
            else:
                listing.records.append(self._catalog.pages[name].record(name))
        return len(names) == room or not listing.more
