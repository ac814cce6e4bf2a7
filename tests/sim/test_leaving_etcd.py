"""The last balancer leaves etcd while the balancer of a removed host, which missed its removal, returns."""

from random import Random

import pytest

from dws.sim.environment.options import Options
from dws.sim.oracle import Oracle
from dws.sim.world import World

SECOND_LEADER, LOST_WRITES = "a removed host leads", "acknowledged writes are lost"
RELEASE_SEEDS = [pytest.param(seed, marks=pytest.mark.release) for seed in range(11, 111)]


def leave_etcd(seed: int, *, reserves: bool) -> set[str]:
    """Take the steps of the coordinator and of the last host's agent, and return what went wrong."""
    world, rng = World(seed, Options(balancers=3, servers=2, clients=1, seconds=100), Oracle()), Random(seed)
    world.start()
    assert world.run(10, until=lambda: world.balancer.leads)
    world.run(2)
    last = world.balancer
    removed, gone = (it for it in world.balancers if it is not last)
    gone.crash()
    removed.host.pause()
    world.run(10.5)
    for _ in range(6):
        for node in (gone, removed):
            last.election.forget(node.name, world.now)
        world.run(0.5)
    assert len(last.election.status(world.now)) == 1

    world.workload.begin()
    world.shared.is_unreliable = rng.random() < 0.5
    if reserves:
        last.is_last = True
        world.kill(last, 0.3)
    assert world.run(30, until=lambda: last.serves and last.election.status(world.now)[0].is_last == reserves)

    # The coordinator has seen enough. The agent acts on its decision some seconds later.
    world.at(rng.uniform(0, 1), removed.host.resume)
    if rng.random() < 0.5:
        world.at(rng.uniform(0, 2), world.kill, last, rng.uniform(0, 4))
    elif rng.random() < 0.5:
        world.at(rng.uniform(0, 2), last.host.pause)
    faults = set()
    world.run(rng.uniform(2, 6), until=lambda: faults.update([SECOND_LEADER] * removed.leads))
    # The host loses power while a write is on its way, and then starts alone on its own catalog.
    world.run(1, until=lambda: last.up and len(last.entries) > 0)
    last.crash()
    acknowledged = world.known + world._number_of_first
    return faults | ({LOST_WRITES} if last.disk.decision < acknowledged else set())


def test_removed_host_leads_and_writes_are_lost_unless_the_log_is_reserved():
    assert any(leave_etcd(seed, reserves=False) == {SECOND_LEADER, LOST_WRITES} for seed in range(10, 60))


@pytest.mark.parametrize("seed", [4, 10, *RELEASE_SEEDS])
def test_last_balancer_has_every_acknowledged_write_when_it_leaves_etcd(seed):
    assert leave_etcd(seed, reserves=True) == set()
