"""Where pages are, remembered for a moment: for readers that allow a page to be so old.

What it promises:

- A page that `find` gives was visible at some moment since `max_stale_s` before `now`.
- Pages of one `find` were visible together: one lookup named them all.
- It never gives an older version than was heard of before, by a lookup, `saw` or `forget`.

What lives here: which location is still good, and which of its holders the next reader goes to. What must
not: clocks, and what becomes of a read whose holder has dropped the page since (download.py).

Versions do not tell which of two is newer, so that is told by the order in which was asked and answered. Each
answer has a moment, a number that rises. A lookup that began after all that is known of a page was heard
brings something as new or newer. Of one that was on its way then nobody knows: if it names another version,
the page is marked unsure, and the next reader asks the balancer.
"""

from collections import OrderedDict
from collections.abc import Iterable, Mapping, Sequence
from math import inf
from typing import Final, NamedTuple

from msgspec import Struct

from dws.errors import ConfigError

#: Version, size, digest, digest of the list of chunks, and holders, the best first: as Located tells it.
Found = tuple[int, int, bytes, bytes, list[int]]

PAGES_MAX: Final = 50_000
BYTES_MAX: Final = 32 * 1024 * 1024
#: What a location takes besides its name and its second digest.
_OVERHEAD_BYTES: Final = 600


class Asked(NamedTuple):
    """When a lookup began."""

    moment: int
    at_s: float


class _Location(Struct, gc=False):
    """found: None where the next reader has to ask. heard: the moment of the answer."""

    found: Found | None
    asked: Asked
    heard: int
    reads: int = 0


class Locations:
    """max_stale_s: above 0. Raises ConfigError for what is no time."""

    def __init__(self, max_stale_s: float, pages_max: int = PAGES_MAX, bytes_max: int = BYTES_MAX) -> None:
        if not 0 < max_stale_s < inf:
            raise ConfigError(f"max_stale_s: {max_stale_s!r} is no time in seconds")
        self._max_stale_s = max_stale_s
        self._pages_max = pages_max
        self._bytes_max = bytes_max
        self._known: OrderedDict[str, _Location] = OrderedDict()
        self._bytes = 0
        self._moment = 0
        self._forgot = 0
        """The last moment at which something was heard of a page that is not in `_known`."""
        self._failed: dict[int, int] = {}
        """Server → when it last failed a reader. No more than there are servers."""
        self.nearness: Mapping[int, int] = {}
        """Server → how near it is to the reader; empty for a reader without a place."""

    # -- reading -----------------------------------------------------------------------------

    def find(self, names: Sequence[str], now: float) -> list[Found] | None:
        """For a read that begins now. None: the balancer is to be asked for all of them."""
        since_s, heard, known = now - self._max_stale_s, 0, self._known
        located = []
        for name in names:
            location = known.get(name)
            if location is None or location.found is None or location.asked.at_s < since_s:
                return None
            if heard and location.heard != heard:
                return None
            heard = location.heard
            version, size, digest, list_digest, _ = location.found
            holders = self._in_turn(location, location.found[4])
            if not holders:
                return None
            located.append((version, size, digest, list_digest, holders))
        return located or None

    def _in_turn(self, location: _Location, holders: list[int]) -> list[int]:
        """Each reader begins at another one; none at a server that failed since it was named, nor at one
        that is farther away than the balancer's choice. That is a far one only where the near are busy."""
        if self._failed:
            asked = location.asked.moment
            holders = [holder for holder in holders if self._failed.get(holder, 0) <= asked]
        location.reads += 1
        farther = []
        if (nearness := self.nearness) and holders:
            least = nearness.get(holders[0], 0)
            farther = [holder for holder in holders if nearness.get(holder, 0) < least]
            holders = [holder for holder in holders if holder not in farther]
        first = location.reads % len(holders) if holders else 0
        return holders[first:] + holders[:first] + farther

    def failed(self, server: int) -> None:
        """A reader was let down by it."""
        self._moment += 1
        self._failed[server] = self._moment

    # -- what is heard -------------------------------------------------------------------------

    def begin(self, now: float) -> Asked:
        """A lookup is sent now; `learn` wants this back with its answer."""
        return Asked(self._moment, now)

    def learn(self, names: Iterable[str], pages: Iterable[Found | None], asked: Asked) -> None:
        """A lookup's answer, one element a name; None: there is no such page."""
        self._moment += 1
        for name, page in zip(names, pages, strict=True):
            old = self._known.get(name)
            found = page if page is not None and page[4] else None
            if asked.moment < (self._forgot if old is None else old.heard):
                if old is not None and old.found is not None and page is not None and old.found[0] == page[0]:
                    continue
                found = None
            self._keep(name, _Location(found, asked, self._moment))

    def saw(self, versions: Mapping[str, int]) -> None:
        """These versions were told otherwise than by a lookup; 0: there is no such page."""
        self._moment += 1
        self._forgot = self._moment
        for name, version in versions.items():
            old = self._known.get(name)
            if old is not None and (old.found is None or old.found[0] != version):
                self._drop(name)

    def forget(self, names: Iterable[str]) -> None:
        """These pages were changed, or may have been."""
        self._moment += 1
        self._forgot = self._moment
        for name in names:
            self._drop(name)

    def clear(self) -> None:
        self.forget(list(self._known))

    # -- bounds ----------------------------------------------------------------------------------

    def _keep(self, name: str, location: _Location) -> None:
        self._drop(name)
        self._known[name] = location
        self._bytes += _size(name, location)
        while len(self._known) > self._pages_max or self._bytes > self._bytes_max:
            oldest = next(iter(self._known))
            self._forgot = max(self._forgot, self._known[oldest].heard)
            self._drop(oldest)

    def _drop(self, name: str) -> None:
        location = self._known.pop(name, None)
        if location is not None:
            self._bytes -= _size(name, location)

    def __len__(self) -> int:
        return len(self._known)

    def check(self) -> None:
        """Invariants, for tests and simulators; AssertionError if one does not hold."""
        assert len(self._known) <= self._pages_max and self._bytes <= self._bytes_max
        assert self._bytes == sum(_size(name, location) for name, location in self._known.items())


def _size(name: str, location: _Location) -> int:
    list_bytes = len(location.found[3]) if location.found is not None else 0
    return _OVERHEAD_BYTES + 4 * len(name) + list_bytes
