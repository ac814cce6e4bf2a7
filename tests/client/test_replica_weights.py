"""A gateway's choice among replicas by the balancer's load estimates."""

from collections import Counter, deque
from math import inf
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dws.client import locations
from dws.client.locations import ESTIMATES_AGE_S, ReplicaWeights
from dws.protocol.limits import DELAY_MAX_S
from dws.protocol.messages import ReadLoads

RENEWAL_S = 0.2
NEAR_S = 0.05


class Gateway:
    def __init__(self, seed=1):
        self.weights, self.now = ReplicaWeights(Random(seed)), 0.0
        self.hear([], RENEWAL_S)

    def hear(self, delayed, seconds, near_s=NEAR_S):
        for _ in range(round(seconds / RENEWAL_S)):
            self.now += RENEWAL_S
            self.weights.learn(ReadLoads(delayed, near_s), self.now)

    def firsts(self, holders=(1, 2), nearness=None, reads=2000):
        orders = (self.weights.order(list(holders), turn, nearness or {}, self.now) for turn in range(reads))
        return [order[0] for order in orders]

    def share(self, server, holders=(1, 2), nearness=None):
        firsts = self.firsts(holders, nearness)
        return firsts.count(server) / len(firsts)


@pytest.mark.parametrize(
    ("delayed", "seconds", "least", "most"),
    [
        pytest.param([], 3, 0.5, 0.5, id="no delay"),
        pytest.param([(3, 0.5, 0.0)], 3, 0.5, 0.5, id="a server without the page"),
        pytest.param([(1, 0.011, 0.0)], 3, 0.38, 0.48, id="a tenth slower"),
        pytest.param([(1, 0.1, 0.0)], 0.2, 0.3, 0.45, id="a moment's delay"),
        pytest.param([(1, 0.1, 0.0)], 2, 0.03, 0.09, id="slow probes"),
        pytest.param([(1, 0.001, 0.1)], 2, 0.03, 0.09, id="a long queue"),
        pytest.param([(1, 0.1, 0.0)], 10, 0.0, 0.005, id="a lasting delay"),
        pytest.param([(1, 0.1, 0.0), (2, 0.1, 0.0)], 10, 0.45, 0.55, id="both distant"),
        pytest.param([(1, 0.3, 0.0), (2, 0.1, 0.0)], 10, 0.0, 0.05, id="both distant, one slow"),
    ],
)
def test_share_of_a_server_follows_its_delay(delayed, seconds, least, most):
    gateway = Gateway()
    gateway.hear(delayed, seconds)
    assert least <= gateway.share(1) <= most


@pytest.mark.parametrize("delay_s", [0.05, 1.0, DELAY_MAX_S])
def test_recovered_server_gets_its_share_back(delay_s):
    gateway = Gateway()
    gateway.hear([(1, 0.0, delay_s)], 60)
    gateway.hear([], 3)
    assert gateway.share(1) > 0.43
    gateway.hear([], 2)
    assert gateway.firsts(reads=4) == [1, 2, 1, 2]


def test_old_estimates_are_not_used_and_the_next_ones_apply_in_full():
    gateway = Gateway()
    gateway.hear([(1, 0.1, 0.0)], 10)
    gateway.now += ESTIMATES_AGE_S + RENEWAL_S
    assert gateway.firsts(reads=4) == [1, 2, 1, 2]
    gateway.now += 10
    gateway.hear([(2, 0.1, 0.0)], RENEWAL_S)
    assert gateway.share(2) < 0.01


@pytest.mark.parametrize(
    ("delayed", "near_s", "firsts"),
    [
        pytest.param([(1, 0.2, 0.0), (2, 0.2, 0.0)], NEAR_S, {1, 2}, id="the balancer is distant"),
        pytest.param([(1, 0.0, 2.0)], NEAR_S, {2}, id="one near server is busy"),
        pytest.param([(1, 0.0, 0.04), (2, 0.0, 0.04)], NEAR_S, {1, 2}, id="both are a little busy"),
        pytest.param([(1, 0.0, 0.06), (2, 0.0, 0.06)], NEAR_S, {3}, id="both are busy"),
        pytest.param([(1, 0.0, 0.012)], 0.0, {1, 2, 3}, id="distance is ignored"),
    ],
)
def test_reads_leave_the_region_only_for_a_queue_longer_than_near_s(delayed, near_s, firsts):
    gateway = Gateway()
    gateway.hear(delayed, 10, near_s)
    assert set(gateway.firsts((1, 2, 3), {1: 1, 2: 1, 3: 0})) == firsts


TIMES = st.floats(0, DELAY_MAX_S)


@given(
    st.lists(st.tuples(st.floats(0, 100), st.lists(st.tuples(st.integers(1, 5), TIMES, TIMES), max_size=5))),
    st.lists(st.integers(1, 5), unique=True),
    st.dictionaries(st.integers(1, 5), st.integers(0, 2)),
)
def test_every_replica_stays_available_for_failover(estimates, holders, nearness):
    weights, now = ReplicaWeights(Random(1)), 0.0
    for turn, (elapsed_s, delayed) in enumerate(estimates):
        now += elapsed_s
        weights.learn(ReadLoads(delayed, NEAR_S), now)
        assert sorted(weights.order(holders, turn, nearness, now)) == sorted(holders)


def longest_queue_after_a_stall_s(servers, utilization):
    """Model eight gateways with late estimates. Return the longest queue from 10 s after a server stalled."""
    gateways = [Gateway(seed) for seed in range(8)]
    queues_s = dict.fromkeys(range(1, servers + 1), 0.0) | {1: 0.5}
    estimates, longest_s = deque([[], []]), 0.0
    for step in range(round(20 / RENEWAL_S)):
        estimates.append([(number, 0.0, queue_s) for number, queue_s in queues_s.items()])
        delayed, reads = estimates.popleft(), Counter()
        for gateway in gateways:
            gateway.hear(delayed, RENEWAL_S)
            reads.update(gateway.firsts(queues_s, reads=40))
        for number in queues_s:
            work_s = RENEWAL_S * utilization * servers * reads[number] / reads.total()
            queues_s[number] = max(0.0, queues_s[number] + work_s - RENEWAL_S)
        if step * RENEWAL_S > 10:
            longest_s = max(longest_s, *queues_s.values())
    return longest_s


@pytest.mark.parametrize(("servers", "utilization"), [(2, 0.7), (4, 0.8)])
def test_gateways_do_not_rush_from_one_busy_server_to_another(servers, utilization, monkeypatch):
    assert longest_queue_after_a_stall_s(servers, utilization) == 0
    monkeypatch.setattr(locations, "_RISE_PER_S", inf)
    monkeypatch.setattr(locations, "_FALL_S", 1e-9)
    assert longest_queue_after_a_stall_s(servers, utilization) > 0.1, "abrupt weights make reads swing"
