"""Load-balancing policies: the order of replicas for a read, and the choice of servers for an upload.

A policy takes the numbers of the live servers that store a page (at least two), the download load of every
server by number, and a random generator. It returns those servers, best first. To add a policy, write a
function here, add it to POLICIES and REASONS, and add its name to dws/protocol/config.py.
"""

from collections.abc import Callable, Iterator, Sequence, Set
from itertools import islice
from random import Random
from typing import Final

Policy = Callable[[Sequence[int], Sequence[float], Random], list[int]]


def least_load(holders: Sequence[int], loads: Sequence[float], rng: Random) -> list[int]:
    """Order the servers that store a page by their read load, lowest first."""
    if len(holders) == 2:
        first, second = holders
        return [first, second] if loads[first] <= loads[second] else [second, first]
    return sorted(holders, key=loads.__getitem__)


def gather(
    holders: list[int], chosen: Set[int], loads: Sequence[float], now: float, behind_s: float
) -> list[int]:
    """Move a server already `chosen` for other pages of a lookup to the front of this page's `holders`, so
    the client needs one request less. Its read queue may be at most `behind_s` longer than the best one's."""
    busy_until = loads[holders[0]]
    limit = (busy_until if busy_until > now else now) + behind_s
    if len(holders) == 2:
        return [holders[1], holders[0]] if holders[1] in chosen and loads[holders[1]] <= limit else holders
    for holder in holders[1:]:
        if holder in chosen and loads[holder] <= limit:
            return [holder, *(each for each in holders if each != holder)]
    return holders


def random_choice(holders: Sequence[int], loads: Sequence[float], rng: Random) -> list[int]:
    return rng.sample(holders, len(holders))


def two_choices(holders: Sequence[int], loads: Sequence[float], rng: Random) -> list[int]:
    """Order a page's servers by load, but start with the better of two random ones (Mitzenmacher 2001)."""
    pair = rng.sample(holders, 2)
    best = min(pair, key=loads.__getitem__)
    return [best, *sorted((h for h in holders if h != best), key=loads.__getitem__)]


class RoundRobin:
    """A load-balancing policy that sends reads to the servers of a page in turn."""

    def __init__(self) -> None:
        self._calls = 0

    def __call__(self, holders: Sequence[int], loads: Sequence[float], rng: Random) -> list[int]:
        self._calls += 1
        start = self._calls % len(holders)
        return [*holders[start:], *holders[:start]]


#: Policy name → factory. Factories are needed because round-robin keeps state.
POLICIES: Final[dict[str, Callable[[], Policy]]] = {
    "least-load": lambda: least_load,
    "round-robin": RoundRobin,
    "random": lambda: random_choice,
    "two-choices": lambda: two_choices,
}

#: The policies that choose by load. With the others, gateways get no load estimates, and rotate their reads.
LOAD_POLICIES: Final = ("least-load", "two-choices")

#: Policy name → the explanation shown to users for choosing one of `count` holders.
REASONS: Final = {
    "least-load": "least download load of {count}",
    "round-robin": "round-robin among {count}",
    "random": "chosen at random from {count}",
    "two-choices": "the less loaded of two chosen at random from {count}",
}

#: Upload targets are chosen at random among servers whose load is within this fraction of the lowest.
#: Stored bytes are a third of the load, so equally busy servers may differ by about three times this much.
NEAR_LEAST: Final = 0.03


def draw_targets(loads: dict[int, float], rng: Random) -> Iterator[int]:
    """Yield all servers in order of preference for an upload.

    Each is chosen at random among the remaining servers within 3 % of the lowest load, so that replica sets
    spread over all servers. Each choice scans all servers, so callers should stop when they have enough.
    """
    left = dict(loads)
    while left:
        edge = min(left.values()) * (1 + NEAR_LEAST)
        number = rng.choice([number for number, load in left.items() if load <= edge])
        del left[number]
        yield number


def choose_targets(loads: dict[int, float], count: int, rng: Random) -> list[int]:
    """Return up to `count` distinct servers for an upload, primary first."""
    return list(islice(draw_targets(loads, rng), count))
