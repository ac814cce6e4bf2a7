"""In quiet mode, idle balancers write nothing to etcd, and still notice every failure."""

import pytest

from dws.balancer.catalog_feed import POLL_S
from dws.balancer.ha.election import LEASE_S, QUIET_LATE_S, LogSettings
from dws.balancer.ha.followers import AWAY_S, SumComparison
from dws.catalog.tables import DamagedCatalog
from tests.balancer.ha.test_election import STEP_S, Lab

SETTLE_S = LogSettings().quiet_after_s + 2.0


class PollingLab(Lab):
    """Balancers whose followers also poll the leader, except those in `unheard`. The leader is "a"."""

    def __init__(self):
        super().__init__("a", "b", "c")
        self.unheard = set()
        self._poll_at = 0.0
        for peer in self.peers.values():
            peer.machine.comparison = SumComparison(0, 0)
        self.led_by("a").run(SETTLE_S)

    def run(self, seconds, until=lambda: False):
        began = self.now
        while self.now < began + seconds and not until():
            if self.now >= self._poll_at:
                self._poll_at = self.now + POLL_S
                self._poll_leader()
            super().run(STEP_S / 2)
        return self.now - began

    def _poll_leader(self):
        leader = next((it for it in self.peers.values() if it.leads), None)
        for peer in self.peers.values():
            refusal = peer.machine.refusal(self.now)
            if leader and peer.is_up and peer.name not in self.unheard and refusal and refusal.leader:
                peer.machine.leader_replied(leader.machine.follower_polled(peer.name, self.now), self.now)
                if peer.decided != leader.decided:
                    peer.machine.hurry(self.now)

    def writes_during(self, seconds):
        before = self.store.revision
        self.run(seconds)
        return self.store.revision - before

    def states(self):
        return {it.name: it.state for it in self["a"].machine.status(self.now)}


@pytest.fixture
def lab():
    lab = PollingLab()
    assert not lab.writes_during(2.0)
    return lab


def test_idle_balancers_write_nothing_and_stay_listed(lab):
    lab.asked.clear()
    assert not lab.writes_during(60.0)
    assert len(lab.asked) < 3 * 60
    assert lab["a"].leads and lab.states() == {"a": "leading", "b": "following", "c": "following"}
    assert lab["b"].machine.refusal(lab.now).leader == "tcp://a:5600"


def test_decision_reaches_the_followers_and_costs_one_status_record_each(lab):
    lab["a"].decide(1)
    assert lab.writes_during(5.0) == 3
    assert lab["b"].decided == lab["c"].decided == [1]
    assert not any(it.behind for it in lab["a"].machine.status(lab.now))


@pytest.mark.parametrize("delay_s", [0.0, 0.1, 0.2, 0.3, 0.4])
def test_follower_takes_over_one_lease_after_its_challenge(lab, delay_s):
    lab.run(delay_s)
    lab["a"].is_up = False
    wait_s = lab.run(QUIET_LATE_S + 2 * STEP_S)
    assert lab["b"].machine.refusal(lab.now).leader == ""
    wait_s += lab.run(9.0, lambda: lab["b"].leads or lab["c"].leads)
    assert LEASE_S <= wait_s <= LEASE_S + 1.0


def test_leader_that_loses_only_etcd_is_replaced(lab):
    lab.cut = {"a"}
    assert lab.run(9.0, lambda: lab["b"].leads or lab["c"].leads) <= LEASE_S + 1.3


def test_resignation_ends_quiet_mode(lab):
    lab["a"].perform(lab["a"].machine.resign(lab.now))
    lab["a"].is_up = False
    lab["b"].machine.leader_replied(False, lab.now)
    assert lab.run(9.0, lambda: lab["b"].leads) < 0.5


def test_challenge_does_not_interrupt_a_leader_that_works(lab):
    lab.unheard = {"b"}
    lab.run(2 * SETTLE_S, lambda: not lab["a"].leads)
    assert lab["a"].leads and lab.writes_during(1.0) and lab.states()["b"] == "following"


@pytest.mark.parametrize("fault", ["stops", "loses etcd"])
def test_failed_follower_is_reported_and_quiet_mode_resumes_without_it(lab, fault):
    lab["c"].is_up, lab.cut = fault != "stops", {"c"}
    assert lab.run(60.0, lambda: lab.states()["c"] == "away") <= AWAY_S + (1.0 if fault == "stops" else 7.0)
    lab.run(SETTLE_S)
    assert not lab.writes_during(10.0)
    lab["c"].is_up, lab.cut = True, set()
    lab.run(2.0)
    assert lab.states()["c"] == "following"


def test_catalogs_are_compared_in_quiet_mode(lab):
    lab.run(3 * AWAY_S)
    for name, total in {"a": 5, "b": 5, "c": 6}.items():
        lab[name].machine.comparison.applied(1, total)
    with pytest.raises(DamagedCatalog, match="those of a and b"):
        lab.run(7.0)


def test_stopped_follower_has_no_vote_in_quiet_mode(lab):
    for name, total in {"a": 5, "b": 5}.items():
        lab[name].machine.comparison.applied(1, total)
    lab.run(7.0)
    lab["b"].is_up = False
    lab.run(AWAY_S + SETTLE_S)
    lab["c"].machine.comparison.applied(1, 6)
    lab.run(10.0)
    assert not lab["c"].machine.comparison.is_confirmed()
