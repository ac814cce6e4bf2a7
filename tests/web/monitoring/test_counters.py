"""What an HTTP process served, on its way into the books of the server whose pages they were."""

from dws.protocol.limits import RESPONSE_BOUNDS_S, VISITS_MAX_PAGES
from dws.protocol.messages import SITES_MAX
from dws.web.monitoring.counters import VisitCounter
from dws.webserver.load_stats import LoadStats


def test_visits_are_reported_in_bounded_parts_and_counted_once() -> None:
    tally, book = VisitCounter(b"e" * 16), LoadStats(30.0, 0.0)
    names = [f"/{number}" for number in range(2 * VISITS_MAX_PAGES + 1)]
    for name in names:
        tally.visit(name, 2, 20, demand=1)
    tally.failed += 3
    tally.took(0.000_2)
    reports = 0
    more = True
    while more:
        report = tally.report()
        assert len(report.pages) <= VISITS_MAX_PAGES
        book.report(report)
        book.report(report)  # its answer was lost
        assert tally.report() is report
        more = tally.counted(report)
        assert not tally.counted(report) or more  # an answer that comes twice takes nothing off
        reports += 1
    assert reports == 3
    assert (book.served, book.visits, book.failed) == (2 * len(names), 2 * len(names), 3)
    assert book.bytes_sent == 20 * len(names)
    assert book.pages == {name: [2, 20, 1] for name in names}
    assert book.response == [0, 1, *[0] * (len(RESPONSE_BOUNDS_S) - 1)]
    assert tally.report().served == 0


def test_visits_during_a_pending_report_are_in_the_next_report() -> None:
    tally, book = VisitCounter(b"e" * 16), LoadStats(30.0, 0.0)
    tally.visit("/a", 1, 10)
    first = tally.report()
    tally.visit("/a", 1, 10)
    assert tally.report() is first
    book.report(first)
    tally.counted(first)
    book.report(tally.report())
    assert book.pages == {"/a": [2, 20, 0]}
    # another life of the endpoint begins to count anew
    again = VisitCounter(b"f" * 16)
    again.visit("/a", 1, 10)
    book.report(again.report())
    assert book.served == 3


def deliver_twice(tally: VisitCounter, stats: LoadStats) -> None:
    while not tally.is_empty:
        report = tally.report()
        assert len(report.sites) <= VISITS_MAX_PAGES
        stats.report(report)
        stats.report(report)
        tally.counted(report)


def test_site_traffic_is_summed_over_processes_and_a_resent_report_counts_once() -> None:
    stats = LoadStats(30.0, 0.0)
    for process in (b"a", b"b"):
        tally = VisitCounter(process * 16)
        for site in ("/shop/", "", "/shop/", "/"):
            tally.visit_site(site, 2, 20)
        deliver_twice(tally, stats)
    stats.turn(100.0)
    assert sorted(stats.sites()) == [("/", 4, 40), ("/shop/", 8, 80)]
    assert stats.served == 0


def test_a_web_server_forgets_the_site_that_was_idle_for_longest() -> None:
    tally, stats = VisitCounter(b"e" * 16), LoadStats(30.0, 0.0)
    for sites in (range(SITES_MAX), (0, SITES_MAX)):
        for number in sites:
            tally.visit_site(f"/{number}/", 1, 1)
        deliver_twice(tally, stats)
    requests = {site: count for site, count, _ in stats.sites()}
    assert len(requests) == SITES_MAX
    assert (requests["/0/"], requests.get("/1/"), requests[f"/{SITES_MAX}/"]) == (2, None, 1)
