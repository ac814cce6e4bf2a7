"""The ends of those pages that have one, the earliest first. Other pages take no memory here.

What must not live here: what time it is, and what becomes of a page at its end (expiry.py).
"""

from heapq import heapify, heappop, heappush


class Ends:
    def __init__(self) -> None:
        self.by_name: dict[str, int] = {}
        """Seconds since 1970."""
        self._heap: list[tuple[int, str]] = []
        """Also ends that were changed since: at most as many as the others."""

    def note(self, name: str, expires: int) -> None:
        """The page's end from now on; 0: none."""
        if expires:
            self.by_name[name] = expires
            heappush(self._heap, (expires, name))
        else:
            self.by_name.pop(name, None)
        if len(self._heap) > 2 * len(self.by_name):
            self._heap = [(end, each) for each, end in self.by_name.items()]
            heapify(self._heap)

    def due(self, wall: float, limit: int) -> list[str]:
        """Pages whose end has come, as far as `limit` steps find them. They are due until noted otherwise."""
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
