"""Balancers of this version and of 0.6.0 never serve at once. The election code of 0.6.0 comes from git."""

import importlib
import sys
from random import Random

import pytest

from dws.balancer.core.effects import Transact
from dws.balancer.ha.election import LeaderElection
from dws.balancer.ha.followers import AWAY_S
from dws.sim.environment.observer import BrokenInvariant
from dws.sim.environment.options import drawn
from dws.sim.fuzz import OK, run
from dws.sim.oracle import Oracle
from dws.sim.processes import peer_node
from dws.sim.world import World
from tests.releases.history import extract
from tests.sim.planted import PLAIN
from tests.sim.scenarios import SCENARIOS, challenges, is_quiet
from tests.support.seeds import seeds

pytestmark = pytest.mark.slow

RELEASE = "db2afade"
PACKAGE = "released_ha"
OPTIONS = PLAIN | SCENARIOS["challenges"].said


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    """The module `election` of the release, with the release's own reader and writer of the log."""
    root = tmp_path_factory.mktemp("released")
    extract(RELEASE, root)
    for file in (root / "dws/balancer/ha").rename(root / PACKAGE).iterdir():
        source = file.read_text().replace("dws.balancer.ha", PACKAGE)
        file.write_text(source.replace("from dws import __version__", "__version__ = '0.6.0'"))
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(root)
        yield importlib.import_module(f"{PACKAGE}.election")
    for name in [it for it in sys.modules if it.startswith(PACKAGE)]:
        del sys.modules[name]


class Versions:
    """Starts the balancers named in `old` with the released code. `is_unseen` loses their status records."""

    def __init__(self, released, monkeypatch):
        self.old, self.is_unseen = set(), False
        versions = self

        class Released(released.LeaderElection):
            def leader_replied(self, is_quiet, now):
                pass

            def follower_polled(self, name, now):
                return False

            def acknowledge(self, steps):
                """Acknowledge as 0.6.0 does: as soon as a leader's entries are in etcd."""
                unapplied = [it for it in steps if it.position.number > self._position.number]
                return unapplied if self.state == released.LEADING else []

            def poll(self, now):
                return [it for it in super().poll(now) if not (versions.is_unseen and is_status(it))]

        def is_status(effect):
            return isinstance(effect, Transact) and isinstance(effect.tag, released.StatusUpdate)

        def start(me, *arguments):
            return (Released if me.name in self.old else LeaderElection)(me, *arguments)

        monkeypatch.setattr(peer_node, "LeaderElection", start)


@pytest.fixture
def versions(released, monkeypatch):
    return Versions(released, monkeypatch)


def quiet_world_with_an_old_follower(versions):
    """Return the world and its leader, just as a follower returns from a long outage with old code."""
    world = World(1, drawn(1, **OPTIONS), Oracle())
    world.shared.answers_s = 0.0
    world.start()
    assert world.run(20.0, lambda: is_quiet(world))
    follower = next(it for it in world.balancers if not it.leads)
    follower.crash()
    world.run(AWAY_S)
    assert world.run(20.0, lambda: is_quiet(world))
    versions.old.add(follower.name)
    world.revive(follower)
    return world, world.balancer


def test_old_follower_ends_quiet_mode_and_can_take_over(versions):
    world, leader = quiet_world_with_an_old_follower(versions)
    world.run(3.0)
    assert not world.run(20.0, lambda: is_quiet(world) or not leader.serves)
    for node in world.balancers:
        if node.name not in versions.old:
            node.crash()
    assert world.run(3.0, lambda: world.balancer.serves)


def test_old_follower_that_the_leader_cannot_see_does_not_take_over(versions):
    versions.is_unseen = True
    world, leader = quiet_world_with_an_old_follower(versions)
    assert not world.run(6.0, lambda: not leader.serves)


def test_oracle_finds_two_leaders_if_quiet_mode_does_not_block_old_takeovers(versions, released, monkeypatch):
    has = released.Has

    def has_any_identity(key, value):
        return released.Unchanged("absent", 0) if key == released.CLUSTER else has(key, value)

    for module in (released, sys.modules[f"{PACKAGE}.log_reader"]):
        monkeypatch.setattr(module, "Has", has_any_identity)
    versions.is_unseen = True
    world, _ = quiet_world_with_an_old_follower(versions)
    with pytest.raises(BrokenInvariant) as broken:
        world.run(6.0)
    assert broken.value.rule == "one-leader"


@pytest.mark.parametrize("number", seeds(2, release=20))
def test_balancers_may_change_their_version_at_any_moment(versions, number):
    rng = Random(number)

    def restart_one(world):
        node = rng.choice(world.balancers)
        versions.old = {node.name} if world.faults.active and rng.random() < 0.5 else set()
        versions.is_unseen = rng.random() < 0.5
        for it in world.balancers:
            if it.up and (it.name in versions.old or not isinstance(it.election, LeaderElection)):
                world.kill(it, rng.random())
        world.at(rng.uniform(1.0, 10.0), restart_one, world)

    def prepare(world):
        challenges(world)
        world.at(rng.uniform(3.0, 8.0), restart_one, world)

    result = run(number, drawn(number, **OPTIONS), prepare=prepare)
    assert result.kind == OK, result.text
