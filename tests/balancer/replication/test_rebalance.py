"""Pages are spread over servers that were added, by copies too many that are dropped elsewhere."""

from collections import Counter

import pytest
from msgspec.structs import replace

from dws.balancer.replication.rebalance import EVEN
from dws.protocol.limits import KIB, MIB
from dws.protocol.messages import Copy, CopyFailed, Drain, Drop, Rebalance, RebalanceStatus, Status
from tests.balancer.desk import HASTY, Desk

PAGES = 100


def put_pages(desk: Desk, sizes: list[int]) -> None:
    """Pages on web-1 and web-2, which are called by their numbers."""
    for number, size_bytes in enumerate(sizes):
        desk.put(number + 1, f"/{number}", bytes([number % 256]) * size_bytes, on=("web-1", "web-2"))
    desk.take_jobs()


def copies(desk: Desk) -> Counter[str]:
    """Page → disks of servers that are here, whatever the balancer thinks."""
    here = [figure for figure in desk.figures.values() if figure.name not in desk.silent]
    return Counter(name for figure in here for name, _ in figure.held)


def pages_on(desk: Desk) -> dict[str, int]:
    return {figure.name: len(figure.held) for figure in desk.figures.values()}


def told(desk: Desk) -> RebalanceStatus:
    status: RebalanceStatus = desk.get(Status()).rebalance
    return status


def go_on(desk: Desk, seconds: float, *, at_least: int = 2) -> RebalanceStatus:
    """So long, or until it has ended. No page ever has fewer copies than this."""
    until = desk.now + seconds
    while told(desk).running and desk.now < until:
        desk.work(0.1)
        assert min(copies(desk).values()) >= at_least
    return told(desk)


@pytest.fixture
def desk() -> Desk:
    """Two servers with pages, and two that came later; a few pages are copied at a time."""
    desk = Desk("web-1", "web-2", config=replace(HASTY, repair_job_bytes=MIB))
    put_pages(desk, [40 * KIB] * PAGES)
    desk.join("web-3")
    desk.join("web-4")
    desk.wait(1.0)
    return desk


def test_servers_that_were_added_get_their_share(desk: Desk) -> None:
    desk.wait(HASTY.garbage_s + 2.0)
    assert not desk.take_jobs(), "nobody has asked for it"
    begun = desk.get(Rebalance()).status
    assert begun.running and begun.uneven == 1.0
    ended = go_on(desk, 60.0)
    assert not ended.running and ended.uneven <= EVEN and "balanced" in ended.text
    assert set(pages_on(desk).values()) == {PAGES // 2}
    assert ended.copied == PAGES, "no page was copied in vain"
    assert set(copies(desk).values()) == {2}
    desk.wait(HASTY.garbage_s + 2.0)
    assert not desk.take_jobs(), "it is over"


def test_nothing_is_dropped_before_the_new_copy_is_durable(desk: Desk) -> None:
    desk.get(Rebalance())
    for _ in range(100):
        desk.wait(0.1)
        assert not [job for job in desk.jobs if isinstance(job.message, Drop)]
        desk.carry_out(Copy)
    assert set(copies(desk).values()) == {2}


def test_stopped_rebalance_issues_no_copies_and_excess_copies_are_dropped(desk: Desk) -> None:
    desk.get(Rebalance())
    desk.wait(0.3)
    stopped = desk.get(Rebalance(stop=True)).status
    assert not stopped.running and "stopped" in stopped.text
    desk.carry_out()
    copied = told(desk).copied
    for _ in range(100):
        desk.wait(0.1)
        assert not [job for job in desk.jobs if isinstance(job.message, Copy)]
        desk.carry_out()
    assert 0 < copied < PAGES
    assert set(copies(desk).values()) == {2}, "copies too many go as any others"
    assert not desk.get(Rebalance(stop=True)).status.running, "twice changes nothing"


@pytest.mark.parametrize("gone", ["web-1", "web-3"])
def test_repair_goes_first_when_a_server_dies(desk: Desk, gone: str) -> None:
    desk.get(Rebalance())
    desk.wait(0.3)
    desk.carry_out()
    desk.die(desk.figures[gone])
    desk.take_jobs()
    lacking = {name for name, count in copies(desk).items() if count < 2}
    for _ in range(30):
        desk.wait(0.1)
        if not any(count < 2 for count in copies(desk).values()):
            break
        wanted = {
            each.name for job in desk.jobs if isinstance(job.message, Copy) for each in job.message.records
        }
        assert wanted <= lacking
        desk.carry_out()
    ended = go_on(desk, 60.0)
    assert not ended.running and ended.uneven <= 2 * EVEN
    assert set(copies(desk).values()) == {2}


@pytest.mark.parametrize("why", ["draining", "dead", "full", "suspect", "none"])
def test_rebalance_skips_draining_dead_full_and_suspect_targets(desk: Desk, why: str) -> None:
    figure = desk.figures["web-4"]
    match why:
        case "draining":
            desk.commit(Drain("web-4"))
        case "dead":
            desk.die(figure)
        case "full":
            figure.bytes_free = 0
            desk.wait(0.5)
        case "suspect":
            desk.link(figure, up=False)
            desk.silent.add("web-4")
    desk.get(Rebalance())
    if why == "suspect":
        desk.wait(0.5)
        assert figure.no not in {job.server for job in desk.take_jobs()}
        return
    ended = go_on(desk, 60.0)
    assert not ended.running and ended.uneven <= EVEN
    others = {name: pages for name, pages in pages_on(desk).items() if name != "web-4"}
    if why == "none":
        assert figure.held
    else:
        assert not figure.held
        assert max(others.values()) - min(others.values()) <= 2 * EVEN * PAGES


def test_rebalance_finishes_when_large_pages_prevent_an_even_spread() -> None:
    desk = Desk("web-1", "web-2")
    put_pages(desk, [1_000 * KIB, *[10 * KIB] * 20])
    desk.join("web-3")
    desk.join("web-4")
    desk.get(Rebalance())
    ended = go_on(desk, 60.0)
    assert not ended.running and "as balanced as" in ended.text
    assert ended.copied <= 40, "the large page does not go round"
    assert pages_on(desk)["web-3"] > 5


def test_rebalance_stops_after_repeated_copy_failures(desk: Desk) -> None:
    """Servers that fail are not asked without end, and whoever waits for it is told."""
    desk.get(Rebalance())
    asked = 0
    until = desk.now + 300.0
    while told(desk).running:
        assert desk.now < until
        desk.wait(0.1)
        for job in desk.take_jobs(Copy):
            asked += 1
            figure = desk.figure(job.server)
            assert isinstance(job.message, Copy)
            desk.report(CopyFailed(figure.incarnation, bytes(16), 0, "no", 0, job.message.job))
    assert asked <= 2 * PAGES
    assert set(pages_on(desk).values()) == {PAGES, 0}


def test_excess_copies_of_a_rebalance_are_dropped_after_a_balancer_restart(desk: Desk) -> None:
    desk.get(Rebalance())
    desk.wait(0.3)
    desk.carry_out()
    assert 3 in copies(desk).values()
    again = desk.restarted()
    assert not told(again).running
    again.work(20.0)
    assert set(copies(again).values()) == {2}
