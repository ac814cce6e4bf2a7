"""Bugs planted in real processes do their harm and are seen to; a drill whose fault does no harm fails.

What the machines decide is planted in the simulator (tests/sim/planted.py); here is what only processes and
disks show. Nothing is left to chance: a kill, or damage, comes when the bug is bound to do its harm.
"""

import json
import random
import signal
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from dws.errors import BehindCatalog, NotFound
from dws.runtime.processes import NodeProcess
from dws.sim.consistency.operations import OK, HistoryOp
from loadgen import cli
from loadgen.connecting import connect
from loadgen.drill import cluster as drill_cluster
from loadgen.drill import faults, stage
from loadgen.drill.disks import damage
from loadgen.drill.relay import Relay
from tests.cluster.availability.test_several_balancers import needs_etcd
from tests.cluster.load.short_drill import shorten
from tests.sim.planted import Planted, broken
from tests.support.launcher.cluster import config_flags
from tests.support.launcher.launch import NodeCluster
from tests.support.waiting import until

Make = Callable[..., NodeCluster]
Plant = Callable[[Planted], None]

ACKNOWLEDGE = Planted(
    description="acknowledge before fsync",
    module="dws/nodes/balancer.py",
    old="        store.commit(decisions, head.epoch)\n",
    new="        import threading\n"
    "        threading.Thread(target=store.commit, args=(decisions, head.epoch)).start()\n",
)
DROP = Planted(
    description="drop before verified",
    module="dws/balancer/replication/over_replicated.py",
    old="            effects += self._begin(key, server, share)\n",
    new="            effects += self._begin(key, server, share)\n"
    "            check = self._checks[self._serial]\n"
    "            check.good = dict.fromkeys(check.verifiers, set(range(len(check.records))))\n"
    "            self._drop(check, now)\n",
)
LEASE = Planted(
    description="answer after the lease",
    module="dws/balancer/ha/election.py",
    old="            if now < self._serves_until:\n",
    # It must not step down either, or a slow machine makes too few requests while two balancers answer.
    new="            self._unanswered_since = None\n            if self._serves_until:\n",
)
STALE = Planted(
    description="confirm a change, and keep the page",
    module="dws/client/lease.py",
    old="self._changed[name] = held.told.decision",
    new="self._changed[name] = 0",
)

PLANTER = """
import sys

sys.path.append({directory!r})
from planted import Planted, _Finder

sys.meta_path.insert(0, _Finder({bug!r}))
"""


@pytest.fixture
def plant(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Plant:
    """Every node that is started from then on has the bug; the tree itself is not touched."""

    def plant(bug: Planted) -> None:
        text = PLANTER.format(directory=str(Path(__file__).parents[2] / "sim"), bug=bug)
        (tmp_path / "sitecustomize.py").write_text(text, "utf-8")
        monkeypatch.setenv("PYTHONPATH", str(tmp_path))

    return plant


@pytest.mark.parametrize("bug", [ACKNOWLEDGE, DROP, LEASE, STALE], ids=lambda bug: bug.description)
def test_planted_bug_still_applies_to_the_source_and_compiles(bug: Planted) -> None:
    compile(broken(bug), bug.module, "exec")


@pytest.mark.slow
def test_planted_acknowledgement_before_fsync_loses_the_page(cluster: Make, plant: Plant) -> None:
    """test_kill_during_put.py does the same to the code as it is, which acknowledges nothing then."""
    plant(ACKNOWLEDGE)
    running = cluster(webservers=2)
    with running.hold_disk("balancer"), running.client() as client:
        client.put({"/page": b"page"})
        running.kill("balancer")
    running.start("balancer")
    # If a web server heard of the change before the kill, the balancer itself notices the loss.
    with running.client() as client, pytest.raises((NotFound, BehindCatalog)):
        client.get("/page")


@pytest.mark.slow
@pytest.mark.parametrize("bug", [None, DROP], ids=["as it is", DROP.description])
def test_last_good_copy_survives_only_if_drops_verify_the_other_copies(
    cluster: Make, plant: Plant, bug: Planted | None
) -> None:
    """It stays, since the others are read again before it is dropped."""
    if bug is not None:
        plant(bug)
    # Where all loads are equal it is the server with the highest number whose copy is to go.
    equal = {"weight_stored": 0.0, "weight_visits": 0.0, "weight_rtt": 0.0}
    running = cluster(webservers=3, garbage_s=1.0, scrub_bytes_s=0, **equal)
    numbers = {server.number: server.name for server in running.servers().values()}
    first, second, last = (numbers[number] for number in sorted(numbers))
    body = random.Random(1).randbytes(5_000)
    running.kill(first)
    with running.client() as client:
        client.put({"/page": body})
    running.start(first)
    running.kill(last)
    until(lambda: running.status().repair.copied == 1, "the page is copied again")
    # No copy is too many before `last` is back, and meanwhile nobody reads the damaged ones.
    for name in (first, second):
        assert damage(running.data(name), [body]) != [0]
    running.start(last)
    if bug is None:
        until(lambda: running.status().repair.copied == 2, "the page is copied from the last good copy")
        running.check_stored("/page", body)
    else:
        until(lambda: running.status().page_copies == [1, 0, 0, 0], "the page has no copy left")


@pytest.fixture
def failed_drill(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., dict]:
    """Return a function that runs a drill in this process, expects a failure, and returns the report."""
    # A failed drill leaves its logs in the temporary directory.
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    shorten(monkeypatch.setattr)

    def run(fault: str, *flags: str) -> dict:
        report = tmp_path / "report.json"
        small = ["--pages", "20", "--large", "1MiB", "--threads", "2", "--json", str(report)]
        small += [] if "--layout" in flags else ["--webservers", "3"]
        assert cli.main(["drill", "--seed", "1", "--fault", fault, *small, *flags]) == 1
        return json.loads(report.read_text("utf-8"))

    return run


def has_stale_read(history: list[HistoryOp]) -> bool:
    """Return True if a read saw a put that had been replaced before the read began."""
    writes = [it for it in history if it.writes and it.outcome == OK]
    stored_s = {page: it.returned_s for it in writes if it.kind == "put" for page in it.writes.items()}
    return any(
        name in write.writes and stored_s[name, put] < write.invoked_s and write.returned_s < read.invoked_s
        for read in history
        for name, put in read.reads.items() & stored_s.keys()
        for write in writes
    )


@pytest.mark.slow
@pytest.mark.timeout(300)
@needs_etcd
def test_drill_detects_a_partitioned_leader_that_keeps_answering(
    plant: Plant, failed_drill, monkeypatch: pytest.MonkeyPatch
) -> None:
    """By the history of those who come to it while others write elsewhere."""
    await_requests = stage.Stage.await_requests

    def await_more_requests(self: stage.Stage, when: str) -> None:
        await_requests(self, when)
        history = self.workload.history
        if when == "during the partition":
            # A new client must happen to ask the old leader for a page that has changed meanwhile.
            until(lambda: has_stale_read(history[:]), "a stale read")
        # The planted leader never steps down. Once it has done harm, do not wait for the drill's timeouts.
        self.watch._trouble = lambda: "a stale read" if has_stale_read(history[:]) else self.cluster.ended()

    monkeypatch.setattr(stage.Stage, "await_requests", await_more_requests)
    plant(LEASE)
    # A stale read is possible only while the web servers keep the replaced version.
    problems = failed_drill("split", "--think", "10ms", "--set", "garbage_s=600")["problems"]
    assert any("/drill/" in problem for problem in problems)


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_drill_detects_a_gateway_that_serves_stale_pages(plant: Plant, failed_drill, monkeypatch) -> None:
    preload = faults.GatewayFails.preload

    def store_changing_pages(fault, workload, endpoint: str) -> None:
        """The planted gateways keep their first answer for ever, so it must be a page instead of a 404."""
        with connect(endpoint) as client:
            for names in workload.families:
                workload._write("put", client, names, random.Random(1), "drill", absent=False)
        preload(fault, workload, endpoint)

    def await_stale_read(_, played: stage.Stage) -> None:
        until(lambda: has_stale_read(played.workload.history[:]), "a stale read")

    # This bug does its harm without any fault.
    monkeypatch.setattr(faults.GatewayFails, "play", await_stale_read)
    monkeypatch.setattr(faults.GatewayFails, "preload", store_changing_pages)
    plant(STALE)
    assert any("/drill/" in problem for problem in failed_drill("gateways")["problems"])


@pytest.mark.slow
@pytest.mark.release
@pytest.mark.timeout(300)
@needs_etcd
def test_drill_detects_a_crash_that_the_host_hides_by_a_restart(failed_drill, monkeypatch) -> None:
    def crash(_, played: stage.Stage) -> None:
        played.cluster.agents["host-2"].listening_nodes()["webserver"].kill()

    monkeypatch.setattr(faults.HOST_FAULTS["kill"], "play", crash)
    problems = failed_drill("kill", "--layout", "hosts", "--think", "100ms")["problems"]
    assert "the webserver of host-2 exited unexpectedly; see host-2.log" in problems


# Faults that do no harm

#: Nobody is suspected, or dead, because the machine is slow.
PATIENT = {"suspect_s": 30, "down_dead_s": 40, "dead_s": 50, "sick_s": 30, "probe_s": 30}


def send_no_stop(node: NodeProcess, number: int, send: Any = NodeProcess.signal) -> None:
    if number != signal.SIGSTOP:
        send(node, number)


def cut_nothing(relay: Relay, *ways: str) -> None:
    """As if it were done."""


def change_no_byte(data: Path, bodies: list[bytes]) -> list[int]:
    """As if each page lay there once."""
    return [1] * len(bodies)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "owner", "name", "idle", "told"),
    [
        ("hang", NodeProcess, "signal", send_no_stop, "after the signal"),
        ("partition", Relay, "cut", cut_nothing, "traffic to be routed away from"),
        ("corrupt", faults, "damage", change_no_byte, "the corruption on"),
    ],
    ids=["hang", "partition", "corrupt"],
)
def test_drill_fails_if_its_fault_has_no_effect(
    fault: str, owner: Any, name: str, idle: Any, told: str, failed_drill, monkeypatch: pytest.MonkeyPatch
) -> None:
    def act(*arguments: Any) -> Any:
        # What must follow never comes, so from now on nobody waits long for it.
        monkeypatch.setattr(stage, "WITHIN_S", 1.0)
        monkeypatch.setattr(faults, "WITHIN_S", 1.0)
        monkeypatch.setattr(drill_cluster, "_STOP_WITHIN_S", 1.0)
        return idle(*arguments)

    monkeypatch.setattr(owner, name, act)
    # Of two kinds of damage the second: the first waits half a minute for copies to be dropped.
    monkeypatch.setattr(faults.Corrupt, "_all_but_one", lambda *_: None)
    [played] = failed_drill(fault, "--think", "20ms", *config_flags(PATIENT))["rounds"]
    assert told in played["problems"][0]
