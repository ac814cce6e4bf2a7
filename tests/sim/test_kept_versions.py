"""Simulations with buckets that keep versions: retention, locks, wrong clocks and a rebuild."""

from typing import Any

import pytest

from dws.errors import ConfigError
from dws.protocol.messages import Action
from dws.sim.environment.observer import DONE, FAILED, READ_VERSION, ClientCall
from dws.sim.environment.options import CLOCK, Options, drawn, mixes_in_history
from dws.sim.environment.wall_clock import YEAR_S
from dws.sim.oracle import Oracle
from dws.sim.world import World
from tests.sim.test_fuzz import played
from tests.support.seeds import seeds


class RecordingOracle(Oracle):
    def __init__(self) -> None:
        super().__init__()
        self.calls: list[ClientCall] = []

    def returned(self, call: ClientCall) -> None:
        super().returned(call)
        self.calls.append(call)


def test_workload_covers_version_actions_and_lock_errors() -> None:
    oracle = RecordingOracle()
    played(1, Options(history=True, seconds=6.0, think_s=0.05, large=0.0), observer=oracle)
    done = [call for call in oracle.calls if call.outcome == DONE]
    # A simulated cluster must lose nothing, so it has nothing to discard.
    assert {step.action for call in done for step in call.steps} == set(Action) - {
        Action.CHECK,
        Action.DISCARD,
        Action.IDENTIFY,
    }
    assert any(call.kind == READ_VERSION for call in done)
    assert any(len(call.listed) > 1 for call in done)
    errors = " ".join(call.error for call in oracle.calls if call.outcome == FAILED)
    assert "legal hold" in errors and "can only be extended" in errors


@pytest.mark.slow
@pytest.mark.parametrize(
    ("balancers", "restarts"),
    [(1, False), (1, True), (3, True), pytest.param(3, False, marks=pytest.mark.release)],
)
def test_a_clock_that_is_a_year_ahead_for_a_minute_loses_no_version(balancers: int, restarts: bool) -> None:
    def prepare(world: World) -> None:
        def set_clocks(error_s: float) -> None:
            world.faults.counts[CLOCK] = 1
            for node in world.balancers:
                node.wall_clock.error_s = error_s

        world.at(6.0, set_clocks, YEAR_S)
        world.at(66.0, set_clocks, 0.0)
        if restarts:
            world.at(7.0, lambda: world.kill(world.balancer, 4.0))

    options = Options(history=True, balancers=balancers, seconds=15.0, think_s=0.2, large=0.0)
    played(1, options, prepare=prepare)


def test_a_clock_that_was_behind_makes_no_lifecycle_rule_act_early() -> None:
    played(290, drawn(290, history=True))


def test_a_bypassed_lock_does_not_stop_all_purging() -> None:
    played(244, drawn(244, history=True))


def test_a_rebuild_keeps_every_version() -> None:
    worlds: list[World] = []
    played(1, Options(history=True, rebuild=True, seconds=2.0, think_s=0.1), prepare=worlds.append)
    assert worlds[0].catalog.rebuilt and worlds[0].kept


@pytest.mark.slow
@pytest.mark.parametrize("number", seeds(3, release=10))
def test_seeds_with_history_and_faults_keep_all_invariants(number: int) -> None:
    played(number, drawn(number, history=True))


def test_history_is_off_by_default_and_mixed_in_for_some_seeds() -> None:
    assert not any(drawn(seed).history for seed in range(100))
    assert 10 < sum(map(mixes_in_history, range(100))) < 30
    assert all(mixes_in_history(seed, (CLOCK,)) for seed in range(100))


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        ({"faults": (CLOCK,)}, "faults: clock requires --history yes"),
        ({"rebuild": True}, "rebuild: requires --history yes"),
        ({"rebuild": True, "history": True, "balancers": 3}, "rebuild: requires 1 balancer"),
    ],
)
def test_conflicting_options_are_refused(overrides: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        drawn(1, **overrides)
