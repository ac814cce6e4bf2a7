"""Sorting a loaded catalog's names by their saved ranks."""

from itertools import chain
from random import Random

import pytest

from dws.balancer.replica_map.name_order import NO_RANK, NameOrder, WrongRanks

NAMES = [f"/{number:05}" for number in range(5_000)]


def in_order(ranks):
    order = NameOrder(len(NAMES))
    order.add(list(ranks), ranks.values())
    return list(chain.from_iterable(order.sorted_runs()))


@pytest.mark.parametrize("new_share", [0, 0.1, 0.9999, 1])
@pytest.mark.parametrize("removed_share", [0, 0.5, 0.9999])
def test_ranked_and_new_names_are_merged(new_share, removed_share):
    rng = Random(1)
    present = [pair for pair in enumerate(NAMES) if rng.random() >= removed_share]
    rng.shuffle(present)
    ranks = {name: NO_RANK if rng.random() < new_share else rank for rank, name in present}
    assert in_order(ranks) == sorted(ranks)


@pytest.mark.parametrize(
    "ranks",
    [{"/a": 4_000, "/b": 0}, {"/a": 7, "/b": 7}],
    ids=["reversed", "duplicate"],
)
def test_wrong_ranks_are_detected(ranks):
    with pytest.raises(WrongRanks):
        in_order(ranks)
