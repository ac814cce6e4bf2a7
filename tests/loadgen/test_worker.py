"""A client process's threads, on a scenario without a cluster; and the line protocol."""

import os
import time
from collections import Counter
from collections.abc import Callable
from typing import Any, ClassVar

import pytest

from loadgen.histogram import from_plain
from loadgen.plan import Plan
from loadgen.scenarios import Done, Scenario
from loadgen.shared import WIDTH_S
from loadgen.talk import Lines, Work
from loadgen.worker import Team
from tests.loadgen.builders import finished, prepared
from tests.support.waiting import until


class Instant(Scenario):
    """Answers at once; every tenth request of a thread fails."""

    def __init__(self, work: Work, thread: int) -> None:
        self.by_server: Counter[str] = Counter()
        self.made = 0
        self.closed = False

    @property
    def served(self) -> Counter[str]:
        return self.by_server

    def make(self, kind: str) -> int:
        self.made += 1
        return self.made

    def perform(self, request: int) -> Done:
        if request % 10 == 0:
            raise TimeoutError(f"request {request}")
        self.by_server["web-1"] += 2
        return Done(pages=2, bytes=20)

    def close(self) -> None:
        self.closed = True


def ran(plan: Plan, scenario: Callable[[Work, int], Scenario] = Instant) -> Team:
    return finished(Work(plan, 0, "", 30.0, [], [], ""), scenario)


def test_all_requests_of_a_closed_load_are_made_and_counted() -> None:
    result = ran(Plan(count=103, threads=3)).result()
    tally = result.tallies["download"]
    failed = sum(failure.count for failure in tally.failures)
    assert (tally.requests, failed) == (94, 9)
    assert (tally.pages, tally.bytes, result.served) == (188, 1880, {"web-1": 188})
    assert from_plain(tally.latency).count == 94
    assert [(one.kind, one.first) for one in tally.failures] == [("TimeoutError", "request 10")]
    assert result.late is None


def test_open_loop_counts_each_scheduled_request_once() -> None:
    result = ran(Plan(count=200, threads=4, rate=20_000.0, clients=1)).result()
    tally = result.tallies["download"]
    assert tally.requests + sum(failure.count for failure in tally.failures) == 200
    assert result.late is not None
    assert result.late.count == 200


def test_open_loop_latency_is_measured_from_the_scheduled_start() -> None:
    class Slow(Instant):
        def perform(self, request: int) -> Done:
            time.sleep(0.02)
            return Done(1, 1)

    result = ran(Plan(count=5, threads=1, rate=20_000.0, clients=1), Slow).result()
    # All five were meant to start at once, and one thread takes 20 ms for each.
    assert result.tallies["download"].latency.most_s >= 0.1


def test_run_without_a_count_stops_after_its_duration() -> None:
    result = ran(Plan(count=None, duration_s=0.05, threads=2)).result()
    assert result.tallies["download"].requests > 0
    assert result.elapsed_s >= 0.05


def test_mixed_load_is_counted_by_kind() -> None:
    assert set(ran(Plan(request="mixed", count=200)).result().tallies) == {"download", "upload"}


def test_stopped_run_keeps_its_measurements() -> None:
    team = prepared(Work(Plan(count=10**9, threads=2), 0, "", 30.0, [], [], ""), Instant)
    team.go(time.monotonic())
    until(lambda: team.progress().requests >= 10, "ten requests")
    team.stop()
    team.join()
    assert team.result().tallies["download"].requests >= 10


@pytest.mark.parametrize("plan", [Plan(), Plan(rate=1.0)])
def test_stop_before_the_start_gives_an_empty_result(plan: Plan) -> None:
    team = prepared(Work(plan, 0, "", 30.0, [], [], ""), Instant)
    team.stop()
    team.join()
    assert (team.result().tallies, team.result().elapsed_s) == ({}, 0.0)


def test_prepare_returns_the_connection_error_of_a_thread() -> None:
    def refused(work: Work, thread: int) -> Scenario:
        if thread == 1:
            raise ConnectionError("nobody there")
        return Instant(work, thread)

    team = Team(Work(Plan(threads=3), 0, "", 30.0, [], [], ""), refused)
    assert isinstance(team.prepare(), ConnectionError)
    team.stop()
    team.join()


def test_error_while_building_a_request_is_a_generator_fault() -> None:
    class Broken(Instant):
        def make(self, kind: str) -> Any:
            raise KeyError("a bug")

    assert isinstance(ran(Plan(), Broken).fault(), KeyError)


def test_line_reader_returns_complete_lines_and_detects_eof() -> None:
    read, write = os.pipe()
    try:
        lines = Lines(read)
        assert lines.next(0) is None
        os.write(write, b"one\ntwo\nth")
        assert [lines.next(1), lines.next(1), lines.next(0)] == [b"one", b"two", None]
        os.write(write, b"ree\n")
        os.close(write)
        assert (lines.next(1), lines.ended) == (b"three", False)
        assert (lines.next(1), lines.ended) == (None, True)
    finally:
        os.close(read)


def test_line_reader_finds_short_lines_after_a_fragmented_line() -> None:
    read, write = os.pipe()
    try:
        lines = Lines(read)
        for part in (b"a" * 5000, b"b" * 5000, b"\n1\n22\n"):
            assert lines.next(0) is None
            os.write(write, part)
            lines.feed()
        assert [lines.buffered() for _ in range(4)] == [b"a" * 5000 + b"b" * 5000, b"1", b"22", None]
    finally:
        os.close(read)
        os.close(write)


def test_time_slices_add_up_to_the_run_totals() -> None:
    result = ran(Plan(count=None, duration_s=2 * WIDTH_S, threads=2)).result()
    tally = result.tallies["download"]
    failed = sum(failure.count for failure in tally.failures)
    assert sum(one.requests for one in result.intervals) == tally.requests
    assert sum(one.failed for one in result.intervals) == failed
    assert sum(one.pages for one in result.intervals) == tally.pages
    assert sum(one.bytes for one in result.intervals) == tally.bytes
    assert sum(one.latency.count for one in result.intervals) == from_plain(tally.latency).count
    assert len(result.intervals) >= 2
    assert [one.at_s for one in result.intervals] == [n * WIDTH_S for n in range(len(result.intervals))]
    assert result.turnaround_s >= result.elapsed_s


class Noting(Instant):
    """Keeps what it was asked, before and after the start."""

    made_all: ClassVar[list["Noting"]] = []

    def __init__(self, work: Work, thread: int) -> None:
        super().__init__(work, thread)
        self.warm = 0
        self.counted: list[str] = []
        self.restarts = 0
        self.made_all.append(self)

    def make(self, kind: str) -> int:
        if self.restarts:
            self.counted.append(kind)
        else:
            self.warm += 1
        return super().make(kind)

    def perform(self, request: int) -> Done:
        time.sleep(0.001)
        return super().perform(request)

    def restart(self) -> None:
        self.restarts += 1


@pytest.mark.parametrize("rate", [None, 2000.0])
def test_warm_up_is_not_counted_and_does_not_change_the_measured_requests(rate: float | None) -> None:
    asked: list[list[str]] = []
    for warmup_s in (0.0, 0.2):
        Noting.made_all.clear()
        plan = Plan(request="mixed", count=50, threads=1, rate=rate, clients=1, warmup_s=warmup_s)
        team = prepared(Work(plan, 0, "", 30.0, [], [], ""), Noting)
        start_s = time.monotonic() + warmup_s
        team.go(start_s)
        team.join()
        took_s = time.monotonic() - start_s
        result = team.result()
        counted = sum(
            tally.requests + sum(failure.count for failure in tally.failures)
            for tally in result.tallies.values()
        )
        assert counted == 50
        assert result.served == {"web-1": sum(tally.pages for tally in result.tallies.values())}
        (scenario,) = Noting.made_all
        assert (scenario.restarts, scenario.warm > 0) == (1, warmup_s > 0)
        assert sum(one.requests + one.failed for one in result.intervals) == 50
        assert result.elapsed_s <= took_s
        asked.append(scenario.counted)
    assert asked[0] == asked[1]


def test_stop_during_the_warm_up_gives_an_empty_result() -> None:
    team = prepared(Work(Plan(threads=2, warmup_s=60), 0, "", 30.0, [], [], ""), Instant)
    team.go(time.monotonic() + 60)
    time.sleep(0.05)
    team.stop()
    team.join()
    assert (team.result().tallies, team.result().served, team.result().elapsed_s) == ({}, {}, 0.0)


def test_overdue_open_loop_requests_fail_as_not_sent() -> None:
    class Slow(Instant):
        def perform(self, request: int) -> Done:
            time.sleep(0.1)
            return Done(1, 1)

    plan = Plan(count=1000, threads=1, rate=10_000.0, clients=1)
    result = finished(Work(plan, 0, "", 0.3, [], [], ""), Slow).result()
    tally = result.tallies["download"]
    # Each of them would take 0.1 s.
    assert result.elapsed_s < 50
    assert [one.kind for one in tally.failures] == ["NotSent"]
    assert tally.requests + tally.failures[0].count == 1000
    assert result.late is not None
    assert result.late.count == tally.requests
