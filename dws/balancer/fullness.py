"""How much lies on each server, and what is to go from where to where for all to have as much.

What lives here: sums over the groups of pages, and the plan that they lead to. What
must not: which server may take anything, copying, dropping (rebalance.py, surplus.py).

What is compared is copies that count, each with its bytes and what it costs beside
them, so that many small pages weigh something, too.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Final

from msgspec import Struct

from dws.balancer.groups import Group, GroupKey
from dws.balancer.spread import Spread
from dws.limits import KIB

#: What a page costs beside its bytes.
PAGE_BYTES: Final = 4_096
#: Less than this is not shared out: one server gives all of it.
_SHARED_BYTES: Final = 64 * KIB
#: Of one plan; the next one has the rest.
_TRANSFERS_MAX: Final = 1_000

Fullness = dict[int, float]


class Transfer(Struct):
    """So many bytes of one group's pages are to get one more copy, on server `to`."""

    key: GroupKey
    to: int
    size_bytes: float


def weight(pages: int, size_bytes: int) -> int:
    return size_bytes + pages * PAGE_BYTES


def stored(groups: Mapping[GroupKey, Group], counting: Collection[int]) -> Fullness:
    """What lies on each server whose copies count."""
    found = dict.fromkeys(counting, 0.0)
    for (_, holders), group in groups.items():
        for number in holders:
            if number in found:
                found[number] += weight(group.pages, group.size_bytes)
    return found


def share_of_fullest(levels: Iterable[float], size_bytes: float) -> float:
    """How much of this, which is to go from servers that are so full, the fullest gives: what it has more
    than the next one, and half of the rest."""
    first, second, *_ = [*sorted(levels, reverse=True), 0.0, 0.0]
    return min(size_bytes, max(_SHARED_BYTES, (size_bytes + first - second) / 2))


def after_drops(
    full: Fullness, groups: Mapping[GroupKey, Group], surplus: Mapping[GroupKey, int], spread: Spread
) -> Fullness:
    """How full they will be when the copies too many are gone. surplus: how many each page of a group has."""
    left = dict(full)
    for key, count in surplus.items():
        holders = spread.may_go([number for number in key[1] if number in left])
        group = groups[key]
        to_drop = float(count * weight(group.pages, group.size_bytes))
        while to_drop > 0:
            fullest = max(holders, key=lambda number: left[number])
            share = share_of_fullest((left[number] for number in holders), to_drop)
            left[fullest] -= share
            to_drop -= share
    return left


def fair_shares(
    servers: Collection[int],
    groups: Mapping[GroupKey, Group],
    surplus: Mapping[GroupKey, int],
    spread: Spread,
) -> Fullness:
    """What each of these is to hold of what they have: the mean, unless its place asks for more or less."""
    pages: Counter[int] = Counter()
    for key, group in groups.items():
        copies = sum(number in servers for number in key[1]) - surplus.get(key, 0)
        if copies > 0:
            pages[copies] += weight(group.pages, group.size_bytes)
    return spread.shares(list(servers), pages)


def unevenness(full: Fullness, fair: Fullness) -> float:
    """How far the server that differs most is from its fair share, as a part of that."""
    return max((abs(full[number] - share) / share for number, share in fair.items() if share), default=0.0)


def plan(
    full: Fullness,
    fair: Fullness,
    room: Mapping[int, int],
    groups: Mapping[GroupKey, Group],
    may_move: Callable[[GroupKey, int, int], bool],
) -> list[Transfer]:
    """What is to be copied for each server to have its fair share. room: what it may still take; may_move:
    whether pages of a group may go from the first server to the second."""
    excess = {number: full[number] - share for number, share in fair.items()}
    lack = {number: min(-over, room[number]) for number, over in excess.items() if over < 0}
    transfers: list[Transfer] = []
    for key in sorted(groups, key=lambda key: groups[key].size_bytes, reverse=True):
        left = float(weight(groups[key].pages, groups[key].size_bytes))
        while left >= PAGE_BYTES:
            moves = (
                (giver, taker)
                for giver in _most_first(key[1], excess)
                for taker in _most_first(lack, lack)
                if taker not in key[1] and may_move(key, giver, taker)
            )
            if (move := next(moves, None)) is None:
                break
            if len(transfers) == _TRANSFERS_MAX:
                return transfers
            giver, taker = move
            size_bytes = min(excess[giver], lack[taker], left)
            transfers.append(Transfer(key, taker, size_bytes))
            excess[giver] -= size_bytes
            lack[taker] -= size_bytes
            left -= size_bytes
    return transfers


def _most_first(numbers: Iterable[int], amounts: Fullness) -> list[int]:
    """Those whose amount is a page at least."""
    some = [number for number in numbers if amounts.get(number, 0.0) >= PAGE_BYTES]
    return sorted(some, key=amounts.__getitem__, reverse=True)
