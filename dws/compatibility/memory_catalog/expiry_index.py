"""The index of the pages that have an expiry time."""

from heapq import heapify, heappop, heappush


class ExpiryIndex:
    """An index of page expiry times, earliest first. Pages that never expire use no memory here."""

    def __init__(self) -> None:
        self.by_name: dict[str, int] = {}
        """Page name → expiry as Unix time."""
        self._rescheduled: dict[str, float] = {}
        """Page name → the time at which it is due, if that differs from its expiry time."""
        self._heap: list[tuple[float, str]] = []
        """A heap of (due time, page name). At most half of its entries are outdated."""

    def note(self, name: str, expires: int) -> None:
        """Set a page's expiry time. 0 means that the page never expires."""
        self._rescheduled.pop(name, None)
        if expires:
            self.by_name[name] = expires
            heappush(self._heap, (expires, name))
        else:
            self.by_name.pop(name, None)
        self._compact()

    def reschedule(self, name: str, at: float) -> None:
        """Make an expiring page due at another Unix time, unless it gets a new expiry time first."""
        self._rescheduled[name] = at
        heappush(self._heap, (at, name))
        self._compact()

    def _compact(self) -> None:
        if len(self._heap) > 2 * len(self.by_name):
            self._heap = self._entries()
            heapify(self._heap)

    def _entries(self) -> list[tuple[float, str]]:
        return [(self._rescheduled.get(name, end), name) for name, end in self.by_name.items()]

    def due(self, wall: float, limit: int) -> list[str]:
        """Return up to `limit` expired pages. They stay indexed until removed or given a new expiry."""
        found: dict[str, float] = {}
        for _ in range(limit):
            if not self._heap or self._heap[0][0] > wall:
                break
            at, name = heappop(self._heap)
            if self._rescheduled.get(name, self.by_name.get(name)) == at:
                found[name] = at
        for name, at in found.items():
            heappush(self._heap, (at, name))
        return list(found)

    def check(self) -> None:
        assert set(self._entries()) <= set(self._heap)
        assert len(self._heap) <= 2 * len(self.by_name)
