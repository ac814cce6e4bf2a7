"""Who is next and who may go, against trying all sets of servers."""

from collections.abc import Iterable
from itertools import combinations
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dws.balancer.members.failure_domains import FailureDomains

PLACE = st.lists(st.sampled_from("abc"), min_size=2, max_size=3).map("/".join)
PLACES = st.lists(PLACE, min_size=4, max_size=7)


def places_used(places: list[str], holders: Iterable[int]) -> list[int]:
    return [len({tuple(places[each].split("/")[:depth]) for each in holders}) for depth in (1, 2, 3)]


def most_places(places: list[str], copies: int) -> list[int]:
    return max(places_used(places, some) for some in combinations(range(len(places)), copies))


@given(PLACES, st.integers(1, 4), st.randoms())
def test_placement_uses_as_many_failure_domains_as_possible(
    places: list[str], copies: int, rng: Random
) -> None:
    spread, holders = FailureDomains(dict(enumerate(places))), []
    for _ in range(copies):
        holders.append(rng.choice(spread.next(holders, [n for n in range(len(places)) if n not in holders])))
    assert places_used(places, holders) == most_places(places, copies)


@given(PLACES, st.integers(1, 4), st.randoms())
def test_moving_misplaced_copies_converges_to_the_widest_spread(
    places: list[str], copies: int, rng: Random
) -> None:
    spread, servers = FailureDomains(dict(enumerate(places))), range(len(places))
    holders = rng.sample(servers, copies)
    while spread.is_too_near(holders, copies, spread.breadth(servers)):
        before = places_used(places, holders)
        holders.append(rng.choice([number for number in servers if spread.improves(holders, copies, number)]))
        holders.remove(rng.choice(spread.may_drop(holders)))
        assert places_used(places, holders) > before
    assert places_used(places, holders) == most_places(places, copies)


def test_server_without_a_place_inherits_the_place_of_its_host() -> None:
    assert FailureDomains({1: "north/a", 2: "a", 3: "north/b"}).next([1], [2, 3]) == [3]


@pytest.mark.parametrize(
    ("places", "copies", "shares"),
    [
        ("a b c", 2, [80, 80, 80]),
        ("n/a n/b n/c s/d", 2, [40, 40, 40, 120]),
        ("n/a n/b n/c s/d", 3, [80, 80, 80, 120]),
        ("n/a n/b n/c s/d", 1, [30, 30, 30, 30]),
        ("a a a a b c", 2, [30, 30, 30, 30, 60, 60]),
    ],
)
def test_shares_are_as_even_as_places_allow(places: str, copies: int, shares: list[int]) -> None:
    found = FailureDomains(dict(enumerate(places.split()))).shares([*range(len(shares))], {copies: 120e6})
    assert [round(found[number] / 1e6) for number in sorted(found)] == shares
