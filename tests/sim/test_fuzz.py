"""Simulation runs keep all invariants and converge, and each kind of failure is reported by name.

DWS_SIM_SEEDS sets the number of seeds in the first test, and DWS_SIM_FIRST sets its first seed.
"""

import os
import re
from collections import Counter
from random import Random
from typing import Any

import pytest

from dws.balancer.ha.election import LeaderElection
from dws.cli import main
from dws.errors import ConfigError
from dws.protocol.messages import Ping, encode
from dws.sim.environment.observer import BrokenInvariant, ClientCall, SimObserver
from dws.sim.environment.options import ETCD, FAULTS, OLD_CATALOG, Options, drawn
from dws.sim.fuzz import BROKEN, CRASH, EXIT_CODES, NO_CONVERGENCE, OK, play, run, settle, unrest
from dws.sim.oracle import Oracle
from dws.sim.scale import preload
from dws.sim.world import World
from tests.support.launcher.commands import finish, spawn_dws
from tests.support.seeds import seeds

SEEDS = int(os.environ.get("DWS_SIM_SEEDS", "2"))
FIRST = int(os.environ.get("DWS_SIM_FIRST", "0"))
CALM = Options(seconds=3.0, think_s=0.1, faults=())


def played(seed: int, options: Options | None = None, **more: Any) -> Any:
    options = options or drawn(seed)
    found = run(seed, options, **more)
    log = "\n".join(found.log[-20:])
    replay = f"dws sim replay {seed} --history {'yes' if options.history else 'no'} --trace"
    assert found.kind == OK, f"seed {seed}: {found.kind}: {found.text}\n{log}\n{replay}"
    return found


@pytest.mark.parametrize("number", range(FIRST, FIRST + SEEDS))
def test_seeds_keep_all_invariants_and_converge(number: int) -> None:
    played(number)


def test_simulation_passes(seed: int) -> None:
    """`make fuzz` records the simulator's failing seeds under this test."""
    with pytest.raises(SystemExit) as ended:
        main(["sim", "replay", str(seed)])
    assert ended.value.code == 0, f"dws sim replay {seed} --trace"


@pytest.mark.slow
@pytest.mark.parametrize("number", seeds(2, release=10))
def test_puts_of_spans_keep_all_invariants(number: int) -> None:
    played(number, drawn(number, spans=True))


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize(("count", "jobs"), [(20, 1), pytest.param(200, 2, marks=pytest.mark.release)])
def test_fuzz_command_passes_many_seeds(seed: int, count: int, jobs: int) -> None:
    start = seed % 10_000_000
    output = finish(spawn_dws("sim", "fuzz", "--seeds", count, "--start", start, "--jobs", jobs)).stdout
    assert output.startswith(f"seeds {start} to ") and f"\n{count} ok; " in output


class Tally:
    """How often each fault and which outcomes turned up in all that was played with it."""

    def __init__(self) -> None:
        self.faults: Counter[str] = Counter()
        self.outcomes: set[tuple[str, str]] = set()

    def play(self, seed: int, **said: Any) -> None:
        judge = Tallying(self)
        played(seed, drawn(seed, **said), observer=judge)
        self.faults.update(judge.world.faults.counts)


class Tallying(Oracle):
    def __init__(self, tally: Tally) -> None:
        super().__init__()
        self._tally = tally

    def attach(self, world: World) -> None:
        super().attach(world)
        self.world = world

    def returned(self, call: ClientCall) -> None:
        super().returned(call)
        self._tally.outcomes.add((call.kind, call.outcome))


def test_every_fault_is_drawn_by_some_seed() -> None:
    assert {fault for seed in range(60) for fault in drawn(seed).faults} == set(FAULTS)


def test_workload_produces_every_expected_kind_of_outcome() -> None:
    wanted = {(kind, "done") for kind in ("put", "remove", "get", "stream", "ask")}
    wanted |= {("put", "conflict"), ("put", "failed"), ("get", "missing"), ("put", "crashed")}
    tally = Tally()
    for seed in range(30):
        tally.play(seed, faults=("crash", "abandon", "full"), fault_s=0.4, servers=3)
        if wanted <= tally.outcomes:
            break
    assert wanted <= tally.outcomes


# -- options ---------------------------------------------------------------------------


def test_drawn_options_are_deterministic_and_respect_overrides() -> None:
    for seed in range(100):
        assert drawn(seed) == drawn(seed)
        assert drawn(seed, copies=5).servers >= 5
        assert drawn(seed, servers=1).copies == 1
        assert drawn(seed, faults=()).faults == ()
    assert len({drawn(seed).text() for seed in range(100)}) > 90
    text = drawn(7, servers=4).text()
    assert re.search(r"\bservers=4\b", text) and "faults=" in text and "hwm=" in text


@pytest.mark.parametrize(
    ("said", "names"),
    [
        ({"servers": 3, "copies": 4}, "copies"),
        ({"servers": 0}, "servers"),
        ({"servers": 100_000}, "servers"),
        ({"copies": 17}, "copies"),
        ({"policy": "best"}, "policy"),
        ({"faults": ("fire",)}, "faults"),
        ({"copies": 1, "faults": ("lose-disk",)}, "faults"),
        ({"copies": 1, "faults": ("rot",)}, "faults"),
        ({"seconds": -1.0}, "seconds"),
        ({"seconds": float("nan")}, "seconds"),
        ({"calm_s": 0.0}, "calm"),
        ({"think_s": 0.0}, "think"),
        ({"fault_s": 0.0}, "fault-every"),
        ({"delay_s": 0.0}, "delay"),
        ({"late_s": float("inf")}, "late"),
        ({"fsync_s": 0.0}, "fsync"),
        ({"hwm": 0}, "hwm"),
        ({"log_max": 0}, "log"),
        ({"pages": 1}, "pages"),
        ({"clients": 0}, "clients"),
        ({"apps": -1}, "apps"),
        ({"large": 2.0}, "large"),
    ],
)
def test_invalid_option_value_is_refused_with_the_option_name(said: dict[str, Any], names: str) -> None:
    with pytest.raises(ConfigError, match=f"^[a-z, ]*{names}"):
        drawn(1, **said)


def test_unknown_simulation_option_is_refused() -> None:
    with pytest.raises(ConfigError, match="no such option: speed"):
        drawn(1, speed=3)


# -- verdicts --------------------------------------------------------------------------


def test_simulation_without_faults_passes() -> None:
    found = played(1, CALM)
    assert found.calls > 20 and found.faults == 0 and found.at_s < 10


def test_broken_invariant_is_reported_with_rule_time_and_event() -> None:
    class Strict(SimObserver):
        def returned(self, call: ClientCall) -> None:
            raise BrokenInvariant("no calls", f"{call.kind} returned")

    found = run(1, CALM, observer=Strict())
    assert (found.kind, found.rule) == (BROKEN, "no calls") and found.text.startswith("no calls: ")
    assert 1.0 < found.at_s < 3.0 and found.event > 0 and found.log


def test_verdict_distinguishes_a_failed_self_check_from_a_crash() -> None:
    def spoil(what: str, error: Exception) -> Any:
        def prepare(world: World) -> None:
            def later() -> None:
                def fail(*_: Any) -> None:
                    raise error

                setattr(world.servers[0].machine, what, fail)

            world.at(1.5, later)

        return prepare

    broken = run(1, CALM, prepare=spoil("check", AssertionError("two of them")))
    assert (broken.kind, broken.rule) == (BROKEN, "machine") and "two of them" in broken.text
    crashed = run(1, CALM, prepare=spoil("handle", KeyError("web-9")))
    assert crashed.kind == CRASH and "KeyError: 'web-9' (test_fuzz.py:" in crashed.text


def test_failed_election_self_check_is_a_broken_invariant(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(election: LeaderElection) -> None:
        raise AssertionError("it leads and cannot append")

    monkeypatch.setattr(LeaderElection, "check", fail)
    found = run(1, Options(balancers=3))
    assert (found.kind, found.rule) == (BROKEN, "machine") and "cannot append" in found.text


def test_permanent_partition_is_reported_as_no_convergence() -> None:
    def prepare(world: World) -> None:
        world.at(2.0, world.network.cut, "web-1", "balancer")
        world.network.heal_all = lambda: None  # type: ignore[method-assign]

    found = run(1, Options(seconds=2.0, calm_s=5.0, faults=()), prepare=prepare)
    assert found.kind == NO_CONVERGENCE and found.text.startswith("5 s after the faults ended, ")
    assert "web-1 is not live" in found.text


def test_cluster_is_not_converged_while_requests_are_in_flight() -> None:
    """A removal that its client has given up can still take effect, for example during the last read."""
    world = World(1, Options())
    world.start()
    settle(world)
    assert unrest(world) == ""
    world.clients[0].calls.call(world.balancer.clients_endpoint, encode(Ping()), None, world.now + 1)
    assert "still in flight" in unrest(world)


@pytest.mark.parametrize("options", [Options(hwm=1), Options(line_bytes_s=64e3)], ids=["queue", "line"])
def test_final_read_succeeds_with_a_short_queue_or_a_slow_link(options: Options) -> None:
    world = World(1, options)
    preload(world, 6, Random(1), page_bytes=300_000)
    world.contents = {key: held.data for disk in world.disks for key, held in disk.held.items()}
    world.clients[0].host.bytes_s = options.line_bytes_s
    world.start()
    settle(world)
    assert world.workload.ended == 7


def test_gateway_with_a_lease_serves_visits_from_memory() -> None:
    worlds: list[World] = []
    played(1, Options(holders=1, seconds=3.0, faults=()), prepare=worlds.append)
    assert worlds[0].gateways[0].counters["visits from memory"] > 10


def test_each_verdict_has_an_exit_code_of_its_own() -> None:
    assert EXIT_CODES == {OK: 0, BROKEN: 10, NO_CONVERGENCE: 11, CRASH: 12}


# -- faults, one at a time -------------------------------------------------------------


@pytest.mark.parametrize("fault", [fault for fault in FAULTS if fault != OLD_CATALOG])
def test_cluster_survives_each_kind_of_fault_in_isolation(fault: str) -> None:
    balancers = 3 if fault == ETCD else 1
    options = Options(faults=(fault,), fault_s=0.4, seconds=3.0, think_s=0.2, balancers=balancers)
    assert played(1, options).faults


def test_cluster_survives_a_balancer_with_an_outdated_catalog() -> None:
    """It turns up, every server refuses it, and the right one is followed again."""
    tally = Tally()
    for seed in range(4):
        tally.play(seed, faults=(OLD_CATALOG,), fault_s=2.0, seconds=16.0)
        if tally.faults[OLD_CATALOG] >= 2:
            break
    assert tally.faults[OLD_CATALOG] >= 2


def test_full_disk_fault_is_cleared_after_a_catalog_swap() -> None:
    """Or the balancer on the right one would end at every commit for ever."""
    world = World(1, Options(faults=(OLD_CATALOG,), fault_s=1e9, think_s=0.1))
    world.start()
    world.run(1.0)
    world.workload.begin()
    world.faults.begin()
    world.run(5.0)
    right = world.catalog
    assert world.faults._catalog_full() and world.faults._old_catalog()
    assert world.catalog is not right and world.catalog.full
    settle(world)
    assert world.catalog is right and not right.full


def test_a_catalog_that_is_lost_is_rebuilt_from_the_servers() -> None:
    world = World(3, CALM, SimObserver())
    play(world)
    before = dict(world.truth)
    assert before
    world.rebuild()
    world.kill(world.servers[0], 0.5)
    assert world.run(60.0, until=lambda: not world.balancer.rebuilds)
    settle(world)
    assert world.catalog.rebuilt and world.truth == before
    assert world.catalog.epoch > 1 << 20
