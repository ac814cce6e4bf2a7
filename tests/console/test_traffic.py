"""Turning the web servers' running totals into traffic over time."""

import pytest

from dws.console.services import traffic
from dws.console.services.traffic import INTERVAL_S, INTERVALS, TrafficHistory


def requests_of(history, site, intervals):
    return [each.requests for each in history.of(site, intervals * INTERVAL_S)]


@pytest.mark.parametrize(
    ("reports", "expected"),
    [
        pytest.param([(0, 1, 50)], [0, 0, 0], id="the first report is the baseline"),
        pytest.param([(0, 1, 50), (0, 1, 53), (2, 1, 60)], [3, 0, 7], id="differences"),
        pytest.param([(0, 1, 0), (0, 2, 9), (1, 1, 4), (1, 2, 10)], [0, 5, 0], id="two servers"),
        pytest.param([(0, 1, 50), (1, 1, 2)], [0, 2, 0], id="a restarted server"),
        pytest.param([(0, 1, 0), (2, 1, 5), (1, 1, 6)], [0, 0, 6], id="the clock goes back"),
    ],
)
def test_requests_by_interval(reports, expected):
    history = TrafficHistory(0)
    for interval, server, total in reports:
        history.add(server, [("/a/", total, 10 * total)], interval * INTERVAL_S)
    assert requests_of(history, "/a/", 2) == expected
    assert [each.sent_bytes for each in history.of("/a/", 2 * INTERVAL_S)] == [10 * it for it in expected]
    assert requests_of(history, "/b/", 2) == [0, 0, 0]


def test_traffic_is_forgotten_after_a_day():
    history = TrafficHistory(0)
    history.add(1, [], 0)
    history.add(1, [("/a/", 7, 7)], 0)
    assert requests_of(history, "/a/", INTERVALS - 1) == [7] + [0] * (INTERVALS - 1)
    assert requests_of(history, "/a/", INTERVALS) == [0] * INTERVALS


def test_the_site_that_was_idle_longest_makes_room(monkeypatch):
    monkeypatch.setattr(traffic, "SITES_MAX", 2)
    history = TrafficHistory(0)
    for totals in ([], [("/a/", 1, 1), ("/b/", 1, 1)], [("/a/", 2, 2), ("/b/", 1, 1), ("/c/", 1, 1)]):
        history.add(1, totals, 0)
    assert [requests_of(history, site, 0) for site in ("/a/", "/b/", "/c/")] == [[2], [0], [1]]
