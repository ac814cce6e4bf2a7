"""The index of the pages that have an expiry time."""

from heapq import heapify, heappop, heappush


class ExpiryIndex:
    """An index of page expiry times, earliest first. Pages that never expire use no memory here."""

    def __init__(self) -> None:
        self.by_name: dict[str, int] = {}
        """Page name → expiry as Unix time."""
        self._heap: list[tuple[int, str]] = []
        """A heap of (expiry time, page name). At most half of its entries are outdated."""

    def note(self, name: str, expires: int) -> None:
        """Set a page's expiry time. 0 means that the page never expires."""
        if expires:
            self.by_name[name] = expires
            heappush(self._heap, (expires, name))
        else:
            self.by_name.pop(name, None)
        if len(self._heap) > 2 * len(self.by_name):
            self._heap = [(end, each) for each, end in self.by_name.items()]
            heapify(self._heap)

    def due(self, wall: float, limit: int) -> list[str]:
        """Return up to `limit` expired pages. They stay indexed until removed or given a new expiry."""
        found: dict[str, int] = {}
        for _ in range(limit):
            if not self._heap or self._heap[0][0] > wall:
                break
            expires, name = heappop(self._heap)
            if self.by_name.get(name) == expires:
                found[name] = expires
        for name, expires in found.items():
            heappush(self._heap, (expires, name))
        return list(found)

    def check(self) -> None:
        assert {(end, name) for name, end in self.by_name.items()} <= set(self._heap)
        assert len(self._heap) <= 2 * len(self.by_name)
