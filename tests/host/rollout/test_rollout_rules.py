"""The rolling restart, against a model of hosts with delayed rosters, reboots and bad values."""

import random
import re
from pathlib import Path

import pytest
from msgspec.structs import replace

import dws
from dws.host.report import NodeReport
from dws.host.rollout.rules import RETURN_S, Observation, Rollout
from dws.host.roster import Host, Roster
from dws.host.shared_settings import (
    PRIVATE,
    RESTARTING_KEYS,
    is_read_by,
    with_own_settings,
    with_settings,
)
from tests.host.agent.test_agent_rules import ALONE, nodes

KEY = "config.repair_after_s"
#: With these values, the model's balancer does not come back.
BAD = ("exits", "hangs")
SEEDS = range(30)


class Machine:
    def __init__(self, name: str, roster: Roster) -> None:
        self.name, self.roster, self.saved, self.is_broken = name, roster, roster.settings, False
        self.boot(-100)

    def boot(self, now: int) -> None:
        self.rollout = Rollout(self.name, self.saved, self.roster, now)
        self.report = self.rollout.report(Observation(self.roster))
        self.value, self.started_at, self.is_restarting = self.rollout.settings[KEY], now, False

    def node(self, now: int) -> NodeReport:
        is_down = self.is_broken or self.value in BAD or now < self.started_at + 5
        exits = (now - self.started_at) // 2 if self.is_broken or self.value == "exits" else 0
        return NodeReport("balancer", self.name, "down" * is_down, exits=exits)


class Model:
    """Each step is one second. A machine without a report is switched off."""

    def __init__(self, seed: int, count: int = 3) -> None:
        self.rng, self.now = random.Random(seed), 0
        hosts = tuple(Host(id=f"h{it}", name=f"h{it}", address="") for it in range(count))
        self.roster = Roster(id="r", hosts=hosts, settings={KEY: "old"})
        self.machines = {host.id: Machine(host.id, self.roster) for host in hosts}
        self.tried_bad: set[str] = set()

    @property
    def running(self) -> list[Machine]:
        return [it for it in self.machines.values() if it.report]

    @property
    def values(self) -> set[str]:
        return {it.value for it in self.running}

    def set(self, value: str) -> None:
        self.roster = with_settings(self.roster, {KEY: value})

    def run(self, duration_s: float = 2 * RETURN_S, reboot_chance: float = 0.0) -> None:
        for _ in range(int(duration_s)):
            self.now += 1
            for machine in self.rng.sample(self.running, len(self.running)):
                if self.rng.random() < reboot_chance:
                    machine.boot(self.now)
                self._step(machine)
            away = [it for it in self.running if it.is_restarting and it.node(self.now).problem]
            assert sum(not it.is_broken for it in away) <= 1

    def _step(self, machine: Machine) -> None:
        if self.rng.random() < 0.6:
            machine.roster = self.roster
        roster = machine.roster
        holder = self.machines[roster.turn.host_id].report if roster.turn else None
        seen = Observation(roster, (machine.node(self.now),), holder)
        turn = machine.rollout.step(seen, self.now)
        machine.saved, machine.report = machine.rollout.proven, machine.rollout.report(seen)
        has_leader = any(not it.node(self.now).problem for it in self.running)
        if has_leader and roster == self.roster:
            machine.roster = self.roster = replace(roster, turn=turn)
        if (value := machine.rollout.settings[KEY]) != machine.value:
            machine.value, machine.started_at, machine.is_restarting = value, self.now, True
        if value in BAD:
            self.tried_bad.add(machine.name)


@pytest.mark.parametrize("seed", SEEDS)
def test_overlapping_changes_restart_one_host_at_a_time_and_the_last_wins(seed: int) -> None:
    model = Model(seed, 1 + seed % 5)
    for _ in range(8):
        model.set(model.rng.choice(["old", "a", "b", *BAD]))
        model.run(model.rng.randrange(40), reboot_chance=0.01)
    model.set("last")
    model.run()
    assert (model.values, model.roster.turn) == ({"last"}, None)


@pytest.mark.parametrize("seed", SEEDS)
def test_bad_value_reaches_one_host_despite_reboots_and_can_be_set_back(seed: int) -> None:
    model = Model(seed, 1 + seed % 3)
    model.set(BAD[seed % 2])
    model.run(100, reboot_chance=0.02)
    model.run()
    assert len(model.tried_bad) == 1 and model.values == {"old"}
    assert all("repair_after_s" in it.report.problem for it in model.running)
    model.set("old")
    model.run(30)
    assert model.roster.turn is None and not any(it.report.problem for it in model.running)


def test_dead_host_and_broken_host_do_not_block_a_change() -> None:
    model = Model(0, 4)
    model.machines["h0"].report, model.machines["h1"].is_broken = None, True
    model.set("new")
    model.run()
    assert model.values == {"new"}
    model.machines["h0"].boot(model.now)
    model.run()
    assert model.values == {"new"}


@pytest.mark.parametrize("remedy", ["removal", "another change"])
def test_host_that_dies_in_its_turn_stops_only_that_change(remedy: str) -> None:
    model = Model(0)
    model.set("new")
    model.run(4)
    lost = model.roster.turn.host_id
    model.machines[lost].report = None
    model.run()
    assert model.values == {"old"} and all(lost in it.report.problem for it in model.running)
    if remedy == "removal":
        model.roster = model.roster.without_host(lost)
    else:
        model.set("newer")
    model.run()
    assert model.values == {model.roster.settings[KEY]}


def test_host_that_starts_with_a_new_value_tries_it_first() -> None:
    model = Model(0)
    model.machines["h2"].roster = model.roster = with_own_settings(model.roster, "h2", {KEY: "exits"})
    model.machines["h2"].boot(0)
    model.run()
    assert (model.tried_bad, model.values) == ({"h2"}, {"old"})


def test_private_prefix_survives_a_fallback_and_is_reported_where_it_is_missing() -> None:
    model = Model(0, 2)
    model.roster = with_settings(model.roster, {KEY: "exits", PRIVATE: "/a/"})
    model.run()
    waiting, failed = sorted(model.running, key=lambda it: it.report.failure)
    assert "may still be public" in waiting.report.problem
    waiting.boot(model.now)
    assert waiting.rollout.settings == failed.rollout.settings == {KEY: "old", PRIVATE: "/a/"}


@pytest.mark.parametrize(
    ("key", "roles"),
    [
        (KEY, ["balancer"]),
        ("config.walk_s", ["webserver"]),
        ("config.scrub_every_s", ["balancer", "webserver"]),
        ("config.period_s", ["balancer", "webserver"]),
        ("serve.hostname", ["gateway"]),
        ("config.last_known_s", []),
    ],
)
def test_change_restarts_only_the_nodes_that_read_the_setting(key: str, roles: list[str]) -> None:
    changed = nodes(with_settings(ALONE, {key: "a.test"}))
    assert [role for role, node in nodes(ALONE).items() if node.identity != changed[role].identity] == roles


@pytest.mark.parametrize("role", ["balancer", "webserver"])
def test_every_field_that_a_role_reads_restarts_it(role: str) -> None:
    package = Path(dws.__file__).parent
    files = [*package.glob(f"{role}/**/*.py"), *package.glob(f"nodes/{role}*.py")]
    read = {key for file in files for key in re.findall(r"config\.\w+", file.read_text())}
    assert [key for key in RESTARTING_KEYS if key in read and not is_read_by(role, key)] == []


@pytest.mark.parametrize("has_turn", [True, False])
def test_change_of_settings_never_interrupts_a_migrating_balancer(has_turn: bool) -> None:
    old, change = Model(0).roster, {KEY: "new"}
    roster = with_own_settings(old, "h0", change) if has_turn else with_settings(old, change)
    rollout = Rollout("h0", old.settings, roster, 0)
    at_start = rollout.settings
    seen = Observation(roster, (NodeReport("balancer", "h0", "it is starting", is_preparing=True),))
    for now in range(0, 3600, 10):
        assert (rollout.step(seen, now), rollout.settings) == (roster.turn, at_start)
