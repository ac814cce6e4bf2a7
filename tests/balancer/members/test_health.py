"""Alive is not healthy: what makes a server suspect though it beats, and who is accused of nothing."""

from functools import partial
from typing import Any

import pytest

from dws.balancer.core.events import Ask, Unanswered
from dws.balancer.members.health import Health, Probe
from dws.balancer.members.server import Server
from dws.protocol.config import Config
from dws.protocol.messages import ALIVE, Copy, Ping, Pong, Status, Why
from tests.balancer.desk import HASTY, Desk

SILENT = Config()


# -- probes, by themselves ---------------------------------------------------------------------------


class Bench:
    def __init__(self) -> None:
        self.now = 100.0
        self.health = Health(SILENT, self.now)
        self.server = Server(1, b"1" * 16, "web-1", liveness=ALIVE, synced=True)
        self.health.watch(1, self.now)

    def probe(self, within_s: float = 3.0) -> float:
        """The time of the next probe."""
        end = self.now + within_s
        while self.now < end:
            asks = self.health.probes(self.now)
            if asks:
                (ask,) = asks
                assert isinstance(ask, Ask) and isinstance(ask.tag, Probe)
                return ask.tag.asked_at
            self.now += 0.1
        raise AssertionError("no probe")

    def fail(self) -> bool:
        """A probe goes out and is not answered."""
        asked_at = self.probe()
        for _ in range(10):
            self.now += 0.1
            assert self.health.probes(self.now) == [], "one at a time"
        return self.health.unanswered(self.server, asked_at, self.now)


@pytest.fixture
def bench() -> Bench:
    return Bench()


def test_server_is_suspect_after_two_failed_probes_until_a_probe_succeeds(bench: Bench) -> None:
    assert not bench.fail() and not bench.server.unhealthy
    assert bench.fail() and "2 probes" in bench.server.unhealthy
    assert bench.server.state == "suspect"
    assert not bench.fail(), "no news"
    bench.probe()
    assert bench.health.answered(bench.server, bench.now) and not bench.server.unhealthy


def test_a_failed_probe_is_followed_at_once_by_another(bench: Bench) -> None:
    bench.fail()
    before = bench.now
    assert bench.probe() - before < 0.2


def test_successful_probe_resets_the_failure_count(bench: Bench) -> None:
    bench.fail()
    bench.probe()
    bench.health.answered(bench.server, bench.now)
    assert not bench.fail() and not bench.server.unhealthy


def test_probe_timeouts_during_a_balancer_stall_are_ignored(bench: Bench) -> None:
    for _ in range(5):
        asked_at = bench.probe()
        bench.now += 2.0  # nobody ticked
        bench.health.probes(bench.now)
        assert not bench.health.unanswered(bench.server, asked_at, bench.now)
    assert not bench.server.unhealthy


def test_failed_probe_of_a_previous_incarnation_is_ignored(bench: Bench) -> None:
    asked_at = bench.probe()
    bench.now += 1.0
    bench.health.watch(1, bench.now)
    bench.health.unanswered(bench.server, asked_at, bench.now)
    assert not bench.fail() and not bench.server.unhealthy


def test_complaint_triggers_a_probe_without_marking_the_server_unhealthy(bench: Bench) -> None:
    bench.probe()
    bench.health.answered(bench.server, bench.now)
    before = bench.now
    assert bench.health.complaint(1, bench.now) and not bench.health.complaint(2, bench.now)
    assert bench.probe() - before < 0.1
    assert not bench.server.unhealthy


# -- in a balancer -----------------------------------------------------------------------------------


def test_stalled_disk_makes_a_server_suspect_despite_heartbeats(desk: Desk) -> None:
    desk.put(1, "/a", on=("web-1", "web-2"))
    figure = desk.figures["web-1"]
    desk.beat(figure, write_wait_s=HASTY.sick_s - 0.1)
    assert desk.status_of("web-1").state == ALIVE
    desk.beat(figure, write_wait_s=HASTY.sick_s)
    assert desk.status_of("web-1").state == "suspect" and desk.located("/a") == [desk.figures["web-2"].no]
    told = desk.status_of("web-1")
    assert "its disk has not completed writes" in told.note
    desk.beat(figure, write_wait_s=0.0)
    assert desk.status_of("web-1").state == ALIVE and len(desk.located("/a")) == 2


@pytest.mark.parametrize(
    ("beat", "note"),
    [
        ({"write_wait_s": 9.0}, "its disk has not completed writes for 9.0 s"),
        ({"read_wait_s": 9.0}, "its disk has not completed reads for 9.0 s"),
        (
            {"read_wait_s": 9.0, "refuses": "reads: Input/output error"},
            "its disk refuses reads: Input/output error",
        ),
    ],
)
def test_status_and_why_report_the_cause_of_a_disk_failure(
    desk: Desk, beat: dict[str, Any], note: str
) -> None:
    desk.put(1, "/a", on=("web-1", "web-2"))
    desk.beat(desk.figures["web-1"], **beat)
    told = desk.status_of("web-1")
    assert (told.state, told.note, told.disk_full) == ("suspect", note, False)
    reasons = {choice.server: choice.reason for choice in desk.get(Why("/a")).choices if choice.holds}
    assert reasons == {"web-1": f"is suspect; {note}", "web-2": "eligible"}


def test_server_with_a_full_disk_stays_alive_and_is_logged_once(desk: Desk) -> None:
    desk.put(1, "/a", on=("web-1", "web-2"))
    figure, logged = desk.figures["web-1"], len(desk.log)
    for _ in range(3):
        desk.beat(figure, bytes_free=0, disk_full=True)
    told = desk.status_of("web-1")
    assert (told.state, told.note, told.disk_full) == (ALIVE, "", True)
    assert len(desk.located("/a")) == 2, "readers go there"
    reasons = {choice.server: choice.reason for choice in desk.get(Why("/a")).choices if choice.holds}
    assert reasons == {"web-1": "eligible; its disk is full", "web-2": "eligible"}
    desk.beat(figure)
    assert desk.log[logged:] == [
        "warning: the disk of web-1 is full: it gets no new files",
        "info: the disk of web-1 has free space again",
    ]


def test_pages_on_a_persistently_failing_disk_are_copied_elsewhere(desk: Desk) -> None:
    desk.put(1, "/a", on=("web-1", "web-2"))
    desk.take_jobs()
    figure = desk.figures["web-1"]
    whole = desk.beat
    unhealthy = partial(whole, write_wait_s=HASTY.sick_s)
    desk.beat = lambda each, **changed: (unhealthy if each is figure else whole)(each, **changed)  # type: ignore
    desk.wait(HASTY.dead_s - 0.5)
    assert not desk.take_jobs(Copy)
    desk.wait(2.0)
    assert {desk.figure(job.server).name for job in desk.take_jobs(Copy)} == {"web-3"}


def test_lookup_returns_the_only_holder_even_if_it_is_unhealthy(desk: Desk) -> None:
    desk.put(1, "/a", on=("web-1",))
    desk.beat(desk.figures["web-1"], write_wait_s=99.0)
    assert desk.located("/a") == [desk.figures["web-1"].no]


def test_probe_answered_by_another_server_counts_as_failed(desk: Desk) -> None:
    """On a port that was used again, before the balancer has heard of it."""
    lost, other = desk.figures["web-1"], desk.figures["web-2"]
    desk.overrides[Ping] = lambda *_: Pong(other.name, 0, 1, other.incarnation)
    desk.wait(HASTY.probe_s + 0.5)
    assert desk.status_of(lost.name).state == "suspect" and desk.status_of(other.name).state == ALIVE
    assert desk.balancer.counters["probes unanswered"] >= 2
    assert {each.name: each.unanswered > 0 for each in desk.get(Status()).servers}[lost.name]
    desk.overrides.clear()
    desk.wait(HASTY.probe_s)
    assert desk.status_of(lost.name).state == ALIVE


def test_probe_answered_by_another_incarnation_counts_as_failed(desk: Desk) -> None:
    """The same server, started again at the same place: that it lives its hello will tell."""
    figure = desk.figures["web-1"]
    restarted = {figure.name: figure.incarnation + 1}
    desk.overrides[Ping] = lambda each, _: Pong(each.name, 0, 1, restarted.get(each.name, each.incarnation))
    desk.wait(HASTY.probe_s + 0.5)
    assert desk.status_of("web-1").state == "suspect"


def test_probe_timeout_before_a_restart_adds_no_latency_penalty(desk: Desk) -> None:
    figure = desk.figures["web-1"]
    asked_at = desk.now
    desk.wait(0.1)
    figure.restart()
    desk.rejoin(figure)
    desk.happen(Unanswered(Probe(figure.no, asked_at)))
    assert desk.balancer.loads.far_s[figure.no] == 0.0
    desk.happen(Unanswered(Probe(figure.no, desk.now)))
    assert desk.balancer.loads.far_s[figure.no] > 0.0


# -- what cannot be ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "figures",
    [
        {"bytes_free": 1 << 63}, {"bytes_stored": (1 << 64) - 1}, {"served": 1 << 62}, {"visits": 1 << 61},
        {"waiting": 1 << 63}, {"pages": 1 << 63},
    ],
)  # fmt: skip
def test_impossible_heartbeat_values_are_ignored_counted_and_logged_once(
    desk: Desk, figures: dict[str, int]
) -> None:
    before = desk.status_of("web-1")
    for _ in range(3):
        desk.beat(desk.figures["web-1"], **figures)
    after = desk.status_of("web-1")
    assert (after.bytes_free, after.bytes_stored, after.upload_load) == (
        before.bytes_free, before.bytes_stored, before.upload_load,
    )  # fmt: skip
    assert desk.balancer.counters["impossible: figures that cannot be"] == 3
    assert len([line for line in desk.log if "cannot be" in line]) == 1
    assert after.state == ALIVE, "it is alive all the same"


def test_decreasing_counter_is_invalid_unless_the_server_restarted(desk: Desk) -> None:
    figure = desk.figures["web-1"]
    desk.beat(figure, served=100)
    desk.beat(figure, served=99)
    assert desk.balancer.counters["impossible: figures that cannot be"] == 1
    desk.rejoin(figure)
    desk.beat(figure, served=1)
    assert desk.balancer.counters["impossible: figures that cannot be"] == 1
