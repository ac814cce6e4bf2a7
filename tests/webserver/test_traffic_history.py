"""A web server's month of traffic by site, and the file that keeps it across restarts."""

import random

import pytest

from dws.nodes.webserver import FILE_NAME, SAVE_EVERY_S, TrafficFile
from dws.protocol.messages import TRAFFIC_ROWS_MAX
from dws.protocol.traffic import DAY_S, DAYS, INTERVAL_S, INTERVALS, by_period, traffic_query
from dws.webserver import load_stats
from dws.webserver.load_stats import TrafficHistory

MIDNIGHT = 20_000 * DAY_S


def visit(history, at, site="/a/"):
    history.now = at
    history.add(site, 1, 10)


def totals(history, prefix="/", **removed_at):
    return {site: count for site, count, _ in history.answer(traffic_query(prefix, removed_at)).totals}


def loaded(directory, now=MIDNIGHT):
    history = TrafficHistory()
    return history, TrafficFile(directory, history, now)


def test_rows_are_added_up_by_period():
    rows = [(99, 1, 1), (100, 2, 20), (199, 3, 30), (300, 4, 40), (999, 5, 50)]
    sums = [(it.at, it.requests, it.sent_bytes) for it in by_period(rows, 350.0, 100, 3)]
    assert sums == [(100, 5, 50), (200, 0, 0), (300, 9, 90)]


def test_bounded_history_gives_the_same_figures_as_a_list_of_all_requests(seed):
    chance, history, requests, now = random.Random(seed), TrafficHistory(), [], MIDNIGHT
    while now < MIDNIGHT + 40 * DAY_S:
        for _ in range(700):
            visit(history, now := now + chance.randrange(2 * INTERVAL_S))
            requests.append((now, 1, 10))
        rows = history.answer(traffic_query("/a/", {})).rows
        assert len(rows) <= TRAFFIC_ROWS_MAX
        for periods in ((DAY_S, DAYS), (INTERVAL_S, INTERVALS)):
            assert by_period(rows, now, *periods) == by_period(requests, now, *periods)
    assert totals(history) == {"/a/": sum(day.requests for day in by_period(requests, now, DAY_S, DAYS))}


def test_site_is_forgotten_after_an_idle_month():
    history = TrafficHistory()
    visit(history, MIDNIGHT)
    visit(history, MIDNIGHT + DAYS * DAY_S - 1, "/b/")
    assert totals(history) == {"/a/": 1, "/b/": 1}
    history.now += 1
    assert totals(history) == {"/a/": 0, "/b/": 1} and list(history.saved()) == ["/b/"]


def test_counting_continues_after_a_wrong_clock_is_corrected():
    history = TrafficHistory()
    for at in (MIDNIGHT, 2 * MIDNIGHT, 0, MIDNIGHT + 1):
        visit(history, at)
    assert totals(history) == {"/a/": 2}


def test_full_history_evicts_the_least_recently_visited_site(monkeypatch):
    monkeypatch.setattr(load_stats, "SITES_MAX", 2)
    history = TrafficHistory()
    for site in ("/a/", "/b/", "/a/", "/c/"):
        visit(history, MIDNIGHT, site)
    assert totals(history) == {"/a/": 2, "/c/": 1}


def test_traffic_of_a_removed_bucket_is_left_out_even_if_it_was_reported_late():
    history = TrafficHistory()
    for at in (MIDNIGHT - DAY_S, MIDNIGHT + 1, MIDNIGHT + INTERVAL_S):
        visit(history, at, "/a/www/")
        visit(history, at, "/ab/")
    assert totals(history, a=MIDNIGHT) == {"/a/www/": 1, "/ab/": 3}
    assert totals(history, "/a/www/", a=MIDNIGHT) == {"/a/www/": 1}


def test_crash_loses_only_the_latest_counts_and_a_stop_loses_none(tmp_path):
    history, file = loaded(tmp_path)

    def saved_after(seconds):
        file.poll(MIDNIGHT + seconds)
        file._writer.join()
        return totals(loaded(tmp_path)[0]).get("/a/")

    history.add("/a/", 1, 10)
    assert saved_after(0) == 1
    history.add("/a/", 1, 10)
    assert saved_after(SAVE_EVERY_S - 1) == 1
    assert saved_after(SAVE_EVERY_S) == 2
    history.add("/a/", 1, 10)
    file.close()
    assert totals(loaded(tmp_path)[0]) == {"/a/": 3}


@pytest.mark.parametrize("damage", [lambda _: b"", lambda it: it[:-1], lambda it: it[:9] + b"??" + it[11:]])
def test_damaged_file_is_reported_and_ignored(tmp_path, caplog, damage):
    history, file = loaded(tmp_path)
    history.add("/a/", 1, 10)
    file.close()
    (tmp_path / FILE_NAME).write_bytes(damage((tmp_path / FILE_NAME).read_bytes()))
    assert totals(loaded(tmp_path)[0]) == {}
    assert "traffic history starts again" in caplog.text


def test_failing_saves_are_reported_once_and_retried(tmp_path, caplog):
    history, file = loaded(tmp_path / "missing")
    history.add("/a/", 1, 10)
    file.poll(MIDNIGHT)
    file.close()
    assert caplog.text.count("cannot save") == 1
    (tmp_path / "missing").mkdir()
    file.close()
    assert totals(loaded(tmp_path / "missing")[0]) == {"/a/": 1}
