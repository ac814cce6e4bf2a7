"""Three balancers whose etcd answers late, or over a slow line, all the time: one leads on, and puts go
through. In virtual time; real ones are in tests/cluster/availability/test_slow_etcd.py."""

from math import inf

import pytest

from dws.sim.environment.options import Options
from dws.sim.oracle import Oracle
from dws.sim.world import World

STEADY_S = 60.0


@pytest.mark.slow
@pytest.mark.parametrize(("answers_s", "bytes_s"), [(1.0, inf), (0.25, 10_000.0)])
def test_leader_stays_elected_and_commits_with_a_slow_etcd(answers_s: float, bytes_s: float) -> None:
    world = World(1, Options(balancers=3, seconds=STEADY_S + 20), Oracle())
    assert world.shared is not None
    world.shared.answers_s, world.shared.bytes_s = answers_s, bytes_s
    world.start()
    world.run(10.0)
    world.workload.begin()
    world.run(10.0)
    leader, epoch = world.balancer.name, world.catalog.epoch
    decisions = world.catalog.decision
    world.run(STEADY_S)
    assert (world.balancer.name, world.catalog.epoch) == (leader, epoch)
    assert world.catalog.decision - decisions > 20
