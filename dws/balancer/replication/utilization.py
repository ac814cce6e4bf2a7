"""Computes the disk utilization of each server, and plans the transfers that even it out.

Utilization includes only replicas that count toward the replication factor. Each page weighs its size plus a
fixed overhead, so that many small pages matter too.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Final

from msgspec import Struct

from dws.balancer.members.failure_domains import FailureDomains
from dws.catalog.placement_groups import GroupKey, PlacementGroup
from dws.protocol.limits import KIB

#: The storage overhead assumed for each page.
PAGE_BYTES: Final = 4_096
#: Excess replicas below this total size are all deleted from one server, instead of from several.
_SHARED_BYTES: Final = 64 * KIB
#: The maximum number of transfers in one plan. The rest is left to the next plan.
_TRANSFERS_MAX: Final = 1_000

Utilization = dict[int, float]
_Groups = Mapping[GroupKey, PlacementGroup]


class Transfer(Struct):
    """A planned rebalancing step: `size_bytes` of pages get an extra replica on server `to`."""

    key: GroupKey
    to: int
    size_bytes: float


def weight(pages: int, size_bytes: int) -> int:
    return size_bytes + pages * PAGE_BYTES


def stored(groups: _Groups, counting: Collection[int]) -> Utilization:
    """Return the bytes stored on each of the given servers, including a fixed overhead per page."""
    found = dict.fromkeys(counting, 0.0)
    for (_, holders), group in groups.items():
        for number in holders:
            if number in found:
                found[number] += weight(group.pages, group.size_bytes)
    return found


def share_of_fullest(levels: Iterable[float], size_bytes: float) -> float:
    """Return how many of `size_bytes` bytes of excess replicas the fullest server should delete, to end up
    level with the second fullest if that one deletes the rest. `levels` holds each server's stored bytes."""
    first, second, *_ = [*sorted(levels, reverse=True), 0.0, 0.0]
    return min(size_bytes, max(_SHARED_BYTES, (size_bytes + first - second) / 2))


def after_drops(
    full: Utilization, groups: _Groups, surplus: Mapping[GroupKey, int], domains: FailureDomains
) -> Utilization:
    """Predict each server's stored bytes after all excess replicas have been deleted."""
    left = dict(full)
    for key, count in surplus.items():
        holders = domains.may_drop([number for number in key.holders if number in left])
        group = groups[key]
        to_drop = float(count * weight(group.pages, group.size_bytes))
        while to_drop > 0:
            fullest = max(holders, key=lambda number: left[number])
            share = share_of_fullest((left[number] for number in holders), to_drop)
            left[fullest] -= share
            to_drop -= share
    return left


def fair_shares(
    servers: Collection[int], groups: _Groups, surplus: Mapping[GroupKey, int], domains: FailureDomains
) -> Utilization:
    """Return each server's target utilization: the mean, unless failure domains require more or less."""
    pages: Counter[int] = Counter()
    for key, group in groups.items():
        copies = sum(number in servers for number in key.holders) - surplus.get(key, 0)
        if copies > 0:
            pages[copies] += weight(group.pages, group.size_bytes)
    return domains.shares(list(servers), pages)


def unevenness(full: Utilization, fair: Utilization) -> float:
    """Return the largest relative deviation of any server from its fair share."""
    return max((abs(full[number] - share) / share for number, share in fair.items() if share), default=0.0)


def plan(
    full: Utilization,
    fair: Utilization,
    free_bytes: Mapping[int, int],
    groups: _Groups,
    may_move: Callable[[GroupKey, int, int], bool],
) -> list[Transfer]:
    """Return the transfers that bring each server to its target utilization. `may_move(group, source,
    target)` says whether a move is allowed."""
    excess = {number: full[number] - share for number, share in fair.items()}
    lack = {number: min(-over, free_bytes[number]) for number, over in excess.items() if over < 0}
    transfers: list[Transfer] = []
    for key in sorted(groups, key=lambda key: groups[key].size_bytes, reverse=True):
        left = float(weight(groups[key].pages, groups[key].size_bytes))
        while left >= PAGE_BYTES:
            moves = (
                (source, target)
                for source in _most_first(key.holders, excess)
                for target in _most_first(lack, lack)
                if target not in key.holders and may_move(key, source, target)
            )
            if (move := next(moves, None)) is None:
                break
            if len(transfers) == _TRANSFERS_MAX:
                return transfers
            source, target = move
            size_bytes = min(excess[source], lack[target], left)
            transfers.append(Transfer(key, target, size_bytes))
            excess[source] -= size_bytes
            lack[target] -= size_bytes
            left -= size_bytes
    return transfers


def _most_first(numbers: Iterable[int], amounts: Utilization) -> list[int]:
    some = [number for number in numbers if amounts.get(number, 0.0) >= PAGE_BYTES]
    return sorted(some, key=amounts.__getitem__, reverse=True)
