"""Serves requests to list pages or their versions in the order of their names, one result page at a time.

Lookups have priority, so listings run in steps, one per Tick, and request the next Tick immediately. A lookup
waits for at most one step or one reply's records. A reply without a delimiter is a consistent snapshot. A
reply with a delimiter may take several steps, between which pages can change.

The audit log and the last uses of access keys are listed only under their own prefixes. Every deploy adds to
the log, and programs that copy or remove all pages must not trip over it.
"""

from bisect import bisect_left
from collections import deque
from collections.abc import Callable
from math import inf
from typing import Final

from dws.balancer.metadata.catalog import Catalog
from dws.balancer.metadata.version_listing import list_versions, order_names
from dws.protocol.effects import Answer, Effects
from dws.protocol.limits import LIST_MAX_ENTRIES
from dws.protocol.messages import List, Listing, VersionList, Versions
from dws.protocol.names import UNLISTED_PREFIXES

_LAST_CHARACTER: Final = "\U0010ffff"
#: The names that a request with a suffix examines. This takes about as long as a full reply.
_SEARCHED_MAX: Final = 10_000
#: Does one step of a request, and returns the reply once it is complete.
_Step = Callable[[], Listing | VersionList | None]


class Listings:
    """A queue of requests to list page names, served in small steps so that lookups are not delayed."""

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog
        self._waiting: deque[tuple[int, _Step]] = deque()
        """Unfinished list requests, bounded by the limit on pending requests."""
        self._listed = 0
        """The number of names listed since the last step."""
        self.due = inf

    def asked(self, token: int, message: List, now: float) -> Effects:
        listing = Listing([], False, [], message.delimiter)

        def step() -> Listing | None:
            return listing if self._catalog.order_names() and self._fill(listing, message) else None

        return self._serve(token, step, now)

    def asked_versions(self, token: int, message: Versions, wall: float, now: float) -> Effects:
        if message.exact:
            return [Answer(token, list_versions(self._catalog, message, wall))]

        def step() -> VersionList | None:
            if not order_names(self._catalog):
                return None
            self._listed += LIST_MAX_ENTRIES
            return list_versions(self._catalog, message, wall)

        return self._serve(token, step, now)

    def _serve(self, token: int, step: _Step, now: float) -> Effects:
        if not self._waiting and self._listed < LIST_MAX_ENTRIES and (reply := step()) is not None:
            return [Answer(token, reply)]
        self._waiting.append((token, step))
        self.due = now
        return []

    def step(self, now: float) -> Effects:
        self._listed = 0
        effects: Effects = []
        if self._waiting and (reply := self._waiting[0][1]()) is not None:
            effects.append(Answer(self._waiting.popleft()[0], reply))
        self.due = now if self._waiting else inf
        return effects

    def _fill(self, listing: Listing, message: List) -> bool:
        """Add the next page names to a list reply. Return True if the reply is complete."""
        prefix, delimiter = message.prefix, message.delimiter
        if message.suffix and not delimiter:
            return self._search(listing, message)
        left = message.limit - len(listing.records) - len(listing.folders)
        names, listing.more = self._names(prefix, listing.last or message.after, left, delimiter)
        self._listed += len(names)
        for name in names:
            if delimiter and name.endswith(delimiter, len(prefix)):
                listing.folders.append(name)
            else:
                listing.records.append(self._catalog.pages[name].record(name))
        return len(names) == left or not listing.more

    def _search(self, listing: Listing, message: List) -> bool:
        """Fill a reply with the pages that have the suffix, and the last page examined, to continue from."""
        names, more = self._names(message.prefix, message.after, _SEARCHED_MAX, "")
        self._listed += len(names)
        found = [name for name in names if name.endswith(message.suffix) or name is names[-1]]
        listing.records = [self._catalog.pages[name].record(name) for name in found[: message.limit]]
        listing.more = more or len(found) > message.limit
        return True

    def _names(self, prefix: str, after: str, limit: int, delimiter: str) -> tuple[list[str], bool]:
        """Return the next names and whether there are more, skipping the logs that `prefix` does not name."""
        names, more = self._catalog.names_from(prefix, after, limit, delimiter)
        for log in UNLISTED_PREFIXES:
            first = bisect_left(names, log)
            if first < len(names) and names[first].startswith(log) and not prefix.startswith(log):
                rest, more = self._names(prefix, log + _LAST_CHARACTER, limit - first, delimiter)
                return names[:first] + rest, more
        return names, more
