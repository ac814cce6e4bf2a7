"""A running balancer's catalog: its checkpoints, and the messages that wait for its disk."""

import threading
from contextlib import ExitStack, closing
from itertools import count
from math import inf
from queue import Queue

import pytest
import zmq

from dws.balancer.core.events import Answered, ClientAsked
from dws.catalog.catalog import stored_totals
from dws.catalog.consistency import check_catalog
from dws.catalog.disk.catalog_store import LmdbCatalogStore
from dws.catalog.disk.replay import replayed
from dws.catalog.footprint import Footprint
from dws.nodes.catalog import read_ahead, working_catalog
from dws.nodes.catalog.read_ahead import StepBudget
from dws.nodes.catalog.working_catalog import WorkingCatalog
from dws.protocol.messages import Locate, ManifestPage, Stat, Status
from dws.stores.checkpoint_pace import QUIET_S
from patterns.zeromq.reactor import Reactor
from tests.catalog.disk.decisions import decision, loaded, record
from tests.catalog.disk.test_catalog_store import as_after_a_crash
from tests.support.waiting import WITHIN_S, until

NAMES = [f"/{number}" for number in range(64)]
SMALL, LARGE = ClientAsked(1, Stat(["/a"])), ClientAsked(2, Stat(NAMES))
REPORT = Answered(3, ManifestPage(0, [record("/a")], b""))


class Node:
    """A catalog with a disk that the test controls.

    Attributes:
        elapsed_s: How long the current step has taken.
        read_s: How long each read of the event loop waits for the disk.
        disk: Reads in threads wait for this event.
        read_names: The pages that threads have read.
    """

    def __init__(self, stack, directory):
        self.elapsed_s = self.waited_s = self.read_s = 0.0
        self.disk, self.read_names = threading.Event(), []
        self._permits = Queue()
        self.store = stack.enter_context(closing(LmdbCatalogStore(directory)))
        context = stack.enter_context(zmq.Context())
        self._reactor = stack.enter_context(closing(Reactor(lambda: None, lambda now: None)))
        self.working = stack.enter_context(closing(WorkingCatalog(self.store, self._write)))
        self.working.attend(context, self._reactor)
        self.catalog, self.gate = self.working.catalog, self.working.gate
        stack.callback(self.disk.set)
        stack.callback(self._permits.put, True)

    def _write(self, checkpoint):
        self._permits.get(timeout=WITHIN_S)
        self.store.write_checkpoint(checkpoint)

    def read(self, rows, name, version):
        if threading.current_thread().name.startswith("dws-"):
            assert self.disk.wait(WITHIN_S)
            self.read_names.append(name)
        else:
            self.waited_s += self.read_s

    def decide(self):
        number = self.store.decision + 1
        change = decision(number, [record("/a", number), record(f"/{number}", number)], [f"/{number - 1}"])
        self.store.commit([change], self.store.head.epoch)
        self.catalog.apply(change, (), 0.0)

    def finish_checkpoint(self):
        assert self.catalog.tables.is_frozen
        self._permits.put(True)
        until(lambda: self._reactor.run_once() or not self.catalog.tables.is_frozen, "it is written")

    def checkpointed(self):
        with self.store.file.rows() as rows:
            return stored_totals(rows).decision

    def released(self):
        self.elapsed_s = self.waited_s = 0.0
        events = []
        self.working.release(events.append)
        return events


@pytest.fixture
def node(tmp_path, monkeypatch):
    with ExitStack() as stack:
        made = Node(stack, tmp_path / "live")
        monkeypatch.setattr(StepBudget, "elapsed_s", lambda _: made.elapsed_s + made.waited_s)
        monkeypatch.setattr(StepBudget, "waited_s", lambda _: made.waited_s)
        monkeypatch.setattr(Footprint, "read", made.read)
        yield made


def test_crash_at_any_step_of_a_checkpoint_loses_no_decision(node, tmp_path):
    times = count(0, QUIET_S)

    def begin_checkpoint():
        node.working.on_round(next(times))
        node.working.on_round(next(times))

    steps = [node.decide, begin_checkpoint, node.decide, node.finish_checkpoint]
    for index, step in enumerate([*steps, node.decide, lambda: loaded(node.store), *steps]):
        step()
        last = node.store.decision
        expected = [record(f"/{last}", last), record("/a", last)]
        with closing(LmdbCatalogStore(as_after_a_crash(node.store, tmp_path / str(index)))) as again:
            assert list(again.load()) == list(node.catalog.entries()) == expected
            with again.file.rows() as rows:
                check_catalog(replayed(rows))
    assert (node.checkpointed(), last) == (4, 5)


def test_checkpoint_waits_until_the_store_has_its_decisions(node):
    node.catalog.apply(change := decision(1, [record("/a")]), (), 0.0)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(working_catalog.Writer, "submit", lambda *_: pytest.fail("written too early"))
        node.working.on_round(0.0)
    node.store.commit([change], node.store.head.epoch)
    node.working.on_round(0.0)
    node.finish_checkpoint()
    assert node.checkpointed() == 1


def test_checkpoint_begins_early_only_if_the_overlay_is_full(node, monkeypatch):
    node.decide()
    node.working.on_round(0.0)
    node.finish_checkpoint()
    node.decide()
    node.working.on_round(0.1)
    assert not node.catalog.tables.is_frozen
    monkeypatch.setattr(working_catalog, "OVERLAY_BYTES", 1)
    node.working.on_round(0.1)
    node.finish_checkpoint()
    node.working.on_round(100.0)
    assert not node.catalog.tables.is_frozen, "an idle catalog writes nothing"


@pytest.mark.parametrize(
    ("gap_s", "decisions", "checkpoints", "lag_s"), [(1.0, 100, 6, QUIET_S + 1), (0.01, 60, 4, 0.3)]
)
def test_occasional_decisions_share_a_checkpoint_but_a_burst_is_written_promptly(
    node, gap_s, decisions, checkpoints, lag_s
):
    commits = node.store.commits
    for step in range(decisions + round(lag_s / gap_s)):
        if step < decisions:
            node.decide()
        node.working.on_round(step * gap_s)
        if node.catalog.tables.is_frozen:
            node.finish_checkpoint()
        assert node.store.rest() is None, "the journal needs no transaction of its own"
    assert (node.checkpointed(), node.store.commits - commits) == (decisions, checkpoints)


def test_nothing_waits_while_the_rows_are_in_memory(node):
    assert all(node.gate.admit(event) is event for event in (SMALL, LARGE, REPORT))
    assert node.gate.wake_at() == inf and not node.gate.may_delay(Locate(["/a"]))


def test_request_for_many_cold_pages_waits_until_threads_have_read_them(node):
    node.read_s = 0.001
    assert node.gate.admit(LARGE) is None and node.gate.admit(SMALL) is SMALL
    assert not node.released() and node.gate.wake_at() < inf
    node.disk.set()
    until(lambda: node.released() == [LARGE], "the request is released")
    assert sorted(node.read_names) == sorted(NAMES) and node.gate.wake_at() == inf


def test_long_round_leaves_large_requests_to_the_next_round(node):
    node.elapsed_s = 1.0
    assert node.gate.admit(LARGE) is None and node.gate.admit(SMALL) is SMALL
    assert node.released() == [LARGE]


def test_reports_wait_while_the_overlay_is_full_and_a_checkpoint_is_slow(node, monkeypatch):
    monkeypatch.setattr(read_ahead, "OVERLAY_BYTES", 1)
    for now in (0.0, 1.0):
        node.decide()
        node.working.on_round(now)
    assert node.gate.admit(REPORT) is None and node.gate.admit(SMALL) is SMALL and not node.released()
    node.finish_checkpoint()
    monkeypatch.setattr(working_catalog, "OVERLAY_BYTES", 1)
    node.working.on_round(2.0)
    assert node.released() == [REPORT]


def test_full_gate_refuses_requests_but_keeps_replies(node, monkeypatch):
    monkeypatch.setattr(read_ahead, "_DELAYED_PAGES_MAX", len(NAMES))
    node.disk.set()
    for _ in range(2):
        node.waited_s = 1.0
        assert node.gate.may_delay(Locate(["/a"])) and node.gate.admit(LARGE) is None
        assert node.gate.admit(SMALL).message.code == "try-again"
        assert node.gate.admit(REPORT) is None
        assert node.gate.admit(status := ClientAsked(4, Status())) is status
        node.gate.drop_replies()
        until(lambda: node.released() == [LARGE], "the request is released")
        assert node.gate.wake_at() == inf


def test_hints_are_skipped_while_the_threads_are_busy(node, monkeypatch):
    monkeypatch.setattr(read_ahead, "_HINT_TASKS_MAX", 2)
    node.waited_s = 1.0
    for _ in range(4):
        node.catalog.read_ahead(Footprint([(name, 0) for name in NAMES]))
    node.disk.set()
    node.working._read_ahead._hint_pool.shutdown()
    assert sorted(node.read_names) == sorted(NAMES)
