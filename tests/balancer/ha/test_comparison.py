"""Balancers compare the sums of their entries, and only a majority can declare a catalog damaged."""

import pytest

from dws.balancer.ha.followers import AWAY_S, SumComparison
from dws.catalog.entries import Entry, entry_checksum
from dws.catalog.tables import DamagedCatalog
from dws.protocol.messages import ObjectLock, Revision
from tests.balancer.ha.test_election import STEP_S, Lab


class Balancers:
    """Balancers whose sums are off by `errors`. None stands for an older release. The leader is "a"."""

    def __init__(self, *errors):
        self.errors = dict(zip("abcde", errors, strict=False))
        self.lab = Lab(*self.errors).led_by("a")
        self.sums = {}
        for index, (name, error) in enumerate(self.errors.items()):
            if error is not None:
                # Each balancer stays several seconds behind the one before it.
                start = 500 - 50 * index
                self.sums[name] = self.lab[name].machine.comparison = SumComparison(start, start**2 + error)

    def run(self, seconds=15.0):
        """Apply a decision in each step, and return the names of the balancers that gave up their catalog."""
        damaged = ""
        for _ in range(int(seconds / STEP_S)):
            self.lab.now += STEP_S
            for name, peer in self.lab.peers.items():
                if sums := self.sums.get(name):
                    sums.applied(number := sums.latest.decision + 1, number**2 + self.errors[name])
                try:
                    peer.tick()
                except DamagedCatalog:
                    peer.is_up, damaged = False, damaged + name
        return damaged


@pytest.mark.parametrize(
    ("errors", "damaged", "is_confirmed"),
    [
        ((0, 0, 0), "", True),
        ((0, 0, 7), "c", True),
        ((7, 0, 0), "a", True),
        ((7, 0), "", False),
        ((1, 2, 3), "", False),
        ((0, 0, 7, 7), "", True),
        ((7, 0, None), "", False),
        ((0, 0, None), "", True),
        ((0, None, None), "", False),
    ],
)
def test_only_an_outvoted_balancer_gives_up_its_catalog(errors, damaged, is_confirmed):
    balancers = Balancers(*errors)
    assert balancers.run() == damaged
    (leader,) = (name for name, peer in balancers.lab.peers.items() if peer.leads)
    assert balancers.sums[leader].is_confirmed() == is_confirmed


def test_tie_is_reported_once_and_ends_when_the_other_balancer_stops():
    balancers = Balancers(7, 0)
    balancers.run()
    assert [len(balancers.sums["a"].warnings()) for _ in range(2)] == [1, 0]
    balancers.lab["b"].is_up = False
    assert not balancers.run(AWAY_S + 1) and balancers.sums["a"].is_confirmed()


def test_stopped_balancers_do_not_outvote_the_last_one():
    balancers = Balancers(0, 0, 7)
    balancers.lab["c"].is_up = False
    balancers.run(3.0)
    for name, peer in balancers.lab.peers.items():
        peer.is_up = name == "c"
    assert not balancers.run() and balancers.lab["c"].leads


@pytest.mark.parametrize("until", [9, 9.0])
def test_entry_checksum_is_the_same_in_every_release(until):
    revision = Revision(5, lock=ObjectLock("compliance", until))
    assert entry_checksum("/a", Entry(5, size=3, digest=b"d", stored_revision=revision)) == 2395108057
