"""Spreads the replicas of a page across failure domains, as widely as the servers' locations allow.

Locations (`--place`) form a tree of levels, such as region, room and host. Pass only eligible servers.

Guarantees:
  - At each level, replicas chosen by `next` span as many domains as possible.
  - This still holds after deleting a replica returned by `may_drop`. Fixing misplaced replicas therefore
    terminates: each replica that `improves` accepts adds a domain, and no deletion removes one.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from typing import Final

#: The number of bisection steps, enough to compute a share to the byte.
_STEPS: Final = 60

#: A server's failure domain at each level: `north`, `north/room-2`, `north/room-2/host-7`.
_Path = tuple[str, ...]
#: The minimum and maximum number of bytes that one failure domain can hold.
_Bounds = tuple[float, float]


class FailureDomains:
    """An immutable tree of the servers' failure domains, built from labels such as `region/room/host`."""

    def __init__(self, places: Mapping[int, str]) -> None:
        # While locations are being rolled out, a server without one inherits that of its host.
        of_host = {place.rpartition("/")[2]: place for place in places.values() if "/" in place}
        parts = {number: of_host.get(place, place).split("/") for number, place in places.items()}
        self._levels = range(max(map(len, parts.values()), default=0))
        self._paths: dict[int, _Path] = {
            number: tuple("/".join(each[: level + 1]) for level in self._levels)
            for number, each in parts.items()
        }
        self.is_flat = all(count in (1, len(places)) for count in self.breadth(places))
        """True if all servers are equally far apart, so that failure domains do not affect placement."""

    def breadth(self, servers: Iterable[int]) -> list[int]:
        """Return the number of distinct failure domains that these servers span at each level."""
        paths = [self._paths[number] for number in servers]
        return [len({path[level] for path in paths}) for level in self._levels]

    def next(self, holders: Collection[int], candidates: list[int]) -> list[int]:
        """Return the candidate servers that share the fewest failure domains with a page's replicas."""
        if self.is_flat or not holders or not candidates:
            return candidates
        copies = self._copies(holders)
        crowding = {number: self._crowding(number, copies) for number in candidates}
        least = min(crowding.values())
        return [number for number in candidates if crowding[number] == least]

    def may_drop(self, holders: list[int]) -> list[int]:
        """Return the servers whose replica adds the least failure-domain diversity. One may be deleted."""
        if self.is_flat:
            return holders
        copies = self._copies(holders)
        crowding = {number: self._crowding(number, copies, own=1) for number in holders}
        most = max(crowding.values())
        return [number for number in holders if crowding[number] == most]

    def is_too_near(self, holders: Iterable[int], wanted: int, breadth: list[int]) -> bool:
        """Return True if a page's replicas span fewer failure domains than they could. `wanted` is its
        replica count, and `breadth` is the number of available domains at each level."""
        levels = zip(self.breadth(holders), breadth, strict=True)
        return any(has < min(wanted, could) for has, could in levels)

    def improves(self, holders: Collection[int], wanted: int, number: int) -> bool:
        """Return True if a replica on server `number` would add a failure domain that the page needs."""
        return self.is_too_near(holders, wanted, self.breadth([*holders, number]))

    def _copies(self, holders: Iterable[int]) -> Counter[tuple[int, str]]:
        return Counter(place for number in holders for place in enumerate(self._paths[number]))

    def _crowding(self, number: int, copies: Counter[tuple[int, str]], own: int = 0) -> tuple[int, list[int]]:
        """Return a sort key that is higher the closer a server is to a page's other replicas."""
        # The number of other replicas in the server's region, room and so on, omitting levels with none.
        others = [count for place in enumerate(self._paths[number]) if (count := copies[place] - own)]
        return len(others), others

    def shares(self, servers: list[int], pages: Mapping[int, float]) -> dict[int, float]:
        """Return the bytes per server in the most even distribution that keeps replicas spread out.

        For example, the only server in one of two regions stores everything. `pages` maps a replica count to
        the total bytes of the pages with that count.
        """
        bounds = [
            (
                sum(size_bytes for copies, size_bytes in pages.items() if copies >= places),
                sum(size_bytes * max(1, copies - places + 1) for copies, size_bytes in pages.items()),
            )
            for places in (*self.breadth(servers), len(servers))
        ]
        total_bytes = sum(copies * size_bytes for copies, size_bytes in pages.items())
        return self._share_out(total_bytes, servers, 0, bounds)

    def _share_out(
        self, size_bytes: float, servers: list[int], level: int, bounds: list[_Bounds]
    ) -> dict[int, float]:
        """Divide `size_bytes` among the failure domains of one level, then recursively within each."""
        if self.is_flat or level not in self._levels or len(servers) <= 1:
            return {number: round(size_bytes / len(servers)) for number in servers}
        places: dict[str, list[int]] = {}
        for number in servers:
            places.setdefault(self._paths[number][level], []).append(number)
        vessels = []
        for inside in places.values():
            below = list(zip((*self.breadth(inside), len(inside)), bounds, strict=True))[level:]
            least = max(count * least for count, (least, _) in below)
            most = min(count * most for count, (_, most) in below)
            vessels.append((len(inside), (least, most)))
        shares: dict[int, float] = {}
        for inside, share in zip(places.values(), _fill(size_bytes, vessels), strict=True):
            shares |= self._share_out(share, inside, level + 1, bounds)
        return shares


def _fill(size_bytes: float, vessels: list[tuple[int, _Bounds]]) -> list[float]:
    """Split `size_bytes` into shares in proportion to weights, keeping each share within its limits.
    `vessels` has one (weight, (minimum, maximum)) per share."""
    low, high = 0.0, size_bytes
    height = size_bytes / sum(width for width, _ in vessels)
    for _ in range(_STEPS):
        shares = [min(most, max(least, width * height)) for width, (least, most) in vessels]
        if abs(sum(shares) - size_bytes) < 0.5:
            break
        low, high = (height, high) if sum(shares) < size_bytes else (low, height)
        height = (low + high) / 2
    return shares
