"""The balancer notices a slow web server and its recovery, and tells the gateways."""

from collections import Counter
from math import inf

import pytest
from msgspec.structs import replace

from dws.balancer.core.events import Answered, Tick
from dws.balancer.members.health import EXTRA_PROBES_S, ROUND_PROBES_MAX, Health
from dws.protocol.config import Config
from dws.protocol.limits import DELAY_NOISE_S
from dws.protocol.messages import Hold, Ping, ReadLoads, Status
from tests.balancer.desk import HASTY, Desk, batch_id


class Cluster:
    """Two web servers on a clock with steps of 5 ms. The messages of web-1 are delayed by `delay_s`."""

    def __init__(self):
        self.desk = Desk("web-1", "web-2")
        self.slow = self.desk.figures["web-1"]
        self.delay_s = 0.0
        self.pings = Counter()
        self._beat_at = self.desk.now
        self._in_flight = []

    def run(self, seconds):
        desk, end = self.desk, self.desk.now + seconds
        while desk.now < end:
            desk.now += 0.005
            if desk.now >= self._beat_at:
                self._beat_at += HASTY.beat_s
                for figure in desk.figures.values():
                    self._send(figure, desk.beat, figure)
            if desk.now >= desk.balancer.wake_at():
                desk.happen(Tick())
            asks, desk.asks = desk.asks, []
            for ask in asks:
                figure = desk.figure(ask.server)
                self.pings[figure.name] += isinstance(ask.message, Ping)
                self._send(figure, desk.happen, Answered(ask.tag, desk.answer_of(figure, ask.message)))
            for arrived in [each for each in self._in_flight if each[0] <= desk.now]:
                self._in_flight.remove(arrived)
                arrived[1](arrived[2])

    def _send(self, figure, deliver, message):
        delay_s = self.delay_s if figure is self.slow else 0.0
        self._in_flight.append((self.desk.now + delay_s, deliver, message))


def loads_of(desk, only_config=True):
    return desk.get(Hold(batch_id(len(desk.answers)), 1, None, 1.0, only_config)).loads


@pytest.mark.parametrize("began_s", [3.0, 3.7, 4.4])
def test_gateways_hear_of_a_slowdown_and_of_the_recovery_within_two_seconds(began_s):
    cluster = Cluster()
    cluster.run(began_s)
    assert loads_of(cluster.desk) == ReadLoads([], HASTY.near_s)
    cluster.delay_s = 0.1
    cluster.run(1.2)
    [(number, rtt_s, _)] = loads_of(cluster.desk).delayed
    assert number == cluster.slow.no and rtt_s > 6 * DELAY_NOISE_S
    cluster.delay_s = 0.0
    cluster.run(1.5)
    assert loads_of(cluster.desk).delayed == []


def test_only_a_slowed_server_gets_extra_probes_and_only_until_it_recovers():
    cluster = Cluster()
    cluster.run(1)
    for delay_s, least, most in (0.0, 2, 3), (0.03, 30, 50), (0.0, 5, 25), (0.0, 2, 3):
        cluster.delay_s, cluster.pings = delay_s, Counter()
        cluster.run(4)
        assert least <= cluster.pings["web-1"] <= most and cluster.pings["web-2"] <= 3


def test_extra_probes_are_bounded_and_reach_every_slowed_server():
    health, numbers = Health(Config(), 0.0), range(3 * ROUND_PROBES_MAX)
    for number in numbers:
        health.watch(number, 0.0)
        health.slowed(number, 0.0)
    health.unwatch(0)
    rounds = [[ask.server for ask in health.extra_probes(health.extra_due)] for _ in range(3)]
    assert max(map(len, rounds)) == ROUND_PROBES_MAX
    assert sorted(number for each in rounds for number in each) == list(numbers)[1:]
    assert health.extra_probes(EXTRA_PROBES_S) == [] and health.extra_due == inf


def test_estimates_include_queued_reads_and_the_lag_of_the_http_process(desk):
    queued, lagging, dead = desk.figures.values()
    desk.die(dead)
    desk.now += 0.1
    desk.beat(queued, waiting=1000)
    desk.beat(lagging, http_lag_s=0.2)
    desk.happen(Tick())
    queues_s = {number: queue_s for number, _, queue_s in loads_of(desk).delayed}
    assert queues_s == {queued.no: pytest.approx(0.05), lagging.no: pytest.approx(0.2)}
    assert [server.http_lag_s for server in desk.get(Status()).servers] == [0.0, 0.2, 0.0]


@pytest.mark.parametrize(
    ("policy", "only_config", "has_loads"),
    [
        ("least-load", True, True),
        ("two-choices", True, True),
        ("round-robin", True, False),
        ("random", True, False),
        ("least-load", False, False),
    ],
)
def test_estimates_come_with_the_configuration_lease_if_the_policy_uses_loads(policy, only_config, has_loads):
    desk = Desk("web-1", config=replace(HASTY, policy=policy))
    desk.wait(0.1)
    assert (loads_of(desk, only_config) is not None) == has_loads
