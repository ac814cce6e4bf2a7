"""Where the copies of a page are to lie: as far apart as the servers' places allow.

What lives here: which is next, whether copies lie too near, which copy may go, and how much each server holds
when all is even. Uploads, repair, drain, rebalance and surplus all ask this. What must not: which servers are
well or have room (callers hand in those alone), loads, and orders.

Places are a tree, whose *levels* are such as regions, rooms and hosts. Guarantees
  - Copies that were chosen by `next` are, at each level, in as many places as there are copies or places.
  - That stays so when one of `may_go` is dropped. So mending ends: each copy that `mends` gains a place, and
    no drop gives it away again.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from typing import Final

#: Halvings that find a share to the byte.
_STEPS: Final = 60

#: The place that a server is in at each level: `north`, `north/room-2`, `north/room-2/host-7`.
_Path = tuple[str, ...]
#: The least and the most bytes that one place can hold.
_Bounds = tuple[float, float]


class Spread:
    """places: the whole place of each server, by number. It never changes; other places make another one."""

    def __init__(self, places: Mapping[int, str]) -> None:
        # While places are given to one server after the other, one without is where its host is.
        of_host = {place.rpartition("/")[2]: place for place in places.values() if "/" in place}
        parts = {number: of_host.get(place, place).split("/") for number, place in places.items()}
        self._levels = range(max(map(len, parts.values()), default=0))
        self._paths: dict[int, _Path] = {
            number: tuple("/".join(each[: level + 1]) for level in self._levels)
            for number, each in parts.items()
        }
        self.is_flat = all(count in (1, len(places)) for count in self.breadth(places))
        """Whether any two servers are as far apart as any others."""

    def breadth(self, servers: Iterable[int]) -> list[int]:
        """In how many places these are, at each level."""
        paths = [self._paths[number] for number in servers]
        return [len({path[level] for path in paths}) for level in self._levels]

    def next(self, holders: Collection[int], candidates: list[int]) -> list[int]:
        """Those of the candidates that are farthest from the holders; any of them may get the next copy."""
        if self.is_flat or not holders or not candidates:
            return candidates
        copies = self._copies(holders)
        crowding = {number: self._crowding(number, copies) for number in candidates}
        least = min(crowding.values())
        return [number for number in candidates if crowding[number] == least]

    def may_go(self, holders: list[int]) -> list[int]:
        """Those of the holders that are nearest to the others; any one of them may drop its copy."""
        if self.is_flat:
            return holders
        copies = self._copies(holders)
        crowding = {number: self._crowding(number, copies, own=1) for number in holders}
        most = max(crowding.values())
        return [number for number in holders if crowding[number] == most]

    def is_too_near(self, holders: Iterable[int], wanted: int, breadth: list[int]) -> bool:
        """Whether `wanted` copies could be in more places than these are, among servers of this breadth."""
        levels = zip(self.breadth(holders), breadth, strict=True)
        return any(has < min(wanted, could) for has, could in levels)

    def mends(self, holders: Collection[int], wanted: int, number: int) -> bool:
        """Whether a copy on this server would be in a place that is lacking."""
        return self.is_too_near(holders, wanted, self.breadth([*holders, number]))

    def _copies(self, holders: Iterable[int]) -> Counter[tuple[int, str]]:
        return Counter(place for number in holders for place in enumerate(self._paths[number]))

    def _crowding(self, number: int, copies: Counter[tuple[int, str]], own: int = 0) -> tuple[int, list[int]]:
        """At how many levels a server shares its place with other copies, then with how many."""
        others = [count for place in enumerate(self._paths[number]) if (count := copies[place] - own)]
        return len(others), others

    # -- how much each holds ------------------------------------------------------------------------

    def shares(self, servers: list[int], pages: Mapping[int, float]) -> dict[int, float]:
        """The bytes of each server when they are as even as copies that lie apart allow: the only server of
        one of two regions has everything. pages: number of copies → bytes of the pages that have so many."""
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
        """Among the places of one level, then within each."""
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
    """Water-filling: vessels of these widths stand equally high, as far as their bounds allow."""
    low, high = 0.0, size_bytes
    height = size_bytes / sum(width for width, _ in vessels)
    for _ in range(_STEPS):
        shares = [min(most, max(least, width * height)) for width, (least, most) in vessels]
        if abs(sum(shares) - size_bytes) < 0.5:
            break
        low, high = (height, high) if sum(shares) < size_bytes else (low, height)
        height = (low + high) / 2
    return shares
