"""Serves requests to list pages or their versions in the order of their names, one result page at a time.

Lookups have priority, so listings run in steps, one per Tick, and request the next Tick immediately. A lookup
waits for at most one step or one reply's records. A reply without a delimiter is a consistent snapshot. A
reply with a delimiter may take several steps, between which pages can change.

The audit log and the last uses of access keys are listed only under their own prefixes. Every deploy adds to
the log, and programs that copy or remove all pages must not trip over it.
"""

from collections import deque
from collections.abc import Callable, Iterator
from itertools import islice
from math import inf
from typing import Final

from dws.catalog.catalog import Catalog
from dws.catalog.current_pages import AFTER_FOLDER, OUTDATED_ENTRY, SITE_STATE
from dws.catalog.tables import DamagedCatalog
from dws.catalog.version_listing import list_versions
from dws.protocol.effects import Answer, Effects
from dws.protocol.limits import LIST_MAX_ENTRIES
from dws.protocol.messages import List, Listing, Record, VersionList, Versions
from dws.protocol.names import CONFIG_PREFIX, UNLISTED_PREFIXES

#: The names that a request with a suffix examines. This takes about as long as a full reply.
_SEARCHED_MAX: Final = 4_000
#: The names that a listing takes between two looks at its time budget.
_PACE_NAMES: Final = 32
#: Yields None after each step of a request, and finally its reply.
_Steps = Iterator[Listing | VersionList | None]


class Listings:
    """A queue of requests to list page names, served in small steps so that lookups are not delayed."""

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog
        self._waiting: deque[tuple[int, _Steps]] = deque()
        """Unfinished list requests, bounded by the limit on pending requests."""
        self._listed = 0
        """The number of names listed since the last step."""
        self.due = inf

    def asked(self, token: int, message: List, now: float) -> Effects:
        is_search = message.suffix and not message.delimiter
        return self._serve(token, self._search(message) if is_search else self._list(message), now)

    def asked_versions(self, token: int, message: Versions, wall: float, now: float) -> Effects:
        steps = list_versions(self._catalog, message, wall)
        if message.exact:
            return self._advance(token, steps, now)
        effects = self._serve(token, steps, now)
        self._listed += LIST_MAX_ENTRIES
        return effects

    def _serve(self, token: int, steps: _Steps, now: float) -> Effects:
        if not self._waiting and self._listed < LIST_MAX_ENTRIES and not self._catalog.is_slow():
            return self._advance(token, steps, now)
        return self._enqueue(token, steps, now)

    def _enqueue(self, token: int, steps: _Steps, now: float) -> Effects:
        self._waiting.append((token, steps))
        self.due = now
        return []

    def _advance(self, token: int, steps: _Steps, now: float) -> Effects:
        reply = next(steps)
        return self._enqueue(token, steps, now) if reply is None else [Answer(token, reply)]

    def step(self, now: float) -> Effects:
        self._listed = 0
        effects = self._advance(*self._waiting.popleft(), now) if self._waiting else []
        self.due = now if self._waiting else inf
        return effects

    def _list(self, message: List) -> _Steps:
        listing, has_paused = Listing([], False, [], message.delimiter), False
        while not self._fill(listing, message, self._catalog.is_slow):
            has_paused = True
            yield None
        if has_paused and not message.delimiter:
            # The rows are in memory now, so they can be read again at one moment.
            self._fill(listing := Listing([], False, [], ""), message, lambda: False)
        self._listed += len(listing.records) + len(listing.folders)
        if message.prefix == CONFIG_PREFIX and not message.delimiter:
            self._check_config(listing, message.after)
        yield listing

    def _check_config(self, listing: Listing, after: str) -> None:
        """Raise DamagedCatalog if a listing of the configuration, which gateways enforce, is outdated."""
        last, versions = listing.last if listing.more else AFTER_FOLDER, self._catalog.tenants.versions
        expected = {name: version for name, version in versions.items() if after < name <= last}
        if expected != {record.name: record.version for record in listing.records}:
            raise DamagedCatalog(OUTDATED_ENTRY)

    def _fill(self, listing: Listing, message: List, is_slow: Callable[[], bool]) -> bool:
        """Add the next pages and folders to a reply. Return True if the reply is complete."""
        remaining = self._entries(message.prefix, listing.last or message.after, message.delimiter)
        room = message.limit - len(listing.records) - len(listing.folders)
        while some := list(islice(remaining, min(room, _PACE_NAMES))):
            room -= len(some)
            for found in some:
                if isinstance(found, str):
                    listing.folders.append(found)
                else:
                    listing.records.append(found)
            if room and len(some) == _PACE_NAMES and is_slow():
                return False
        listing.more = any(remaining)
        return True

    def _search(self, message: List) -> _Steps:
        """Reply with the pages that have the suffix, and the last page examined, to continue from."""
        remaining = self._entries(message.prefix, message.after, "")
        if message.suffix == SITE_STATE:
            remaining = self._catalog.current.site_states(message.prefix, message.after)
        examined = [
            it for it in islice(self._catalog.paced(remaining), _SEARCHED_MAX) if not isinstance(it, str)
        ]
        self._listed += len(examined)
        found = [it for it in examined if it.name.endswith(message.suffix) or it is examined[-1]]
        yield Listing(found[: message.limit], len(found) > message.limit or any(remaining), [], "")

    def _entries(self, prefix: str, after: str, delimiter: str) -> Iterator[Record | str]:
        """Yield records and the names of folders, without the logs that `prefix` does not name."""
        logs = tuple(log for log in UNLISTED_PREFIXES if log.startswith(prefix) and log != prefix)
        return self._catalog.current.listing(prefix, after, delimiter, logs)
