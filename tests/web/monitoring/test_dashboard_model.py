"""Rates, shares, percentiles and history of the dashboard, from answers made by hand."""

from typing import Any

import msgspec
import pytest

from dws.protocol.limits import RESPONSE_BOUNDS_S
from dws.protocol.messages import (
    BalancerStatus,
    ClusterStatus,
    HotPage,
    NodeStatsAre,
    RecentChoice,
    ServerStatus,
)
from dws.protocol.response_times import BUCKETS, quantile
from dws.web.monitoring.dashboard_model import FIELDS, HISTORY, DashboardModel, increase, increases
from dws.web.monitoring.routes import EVENT_MAX_BYTES, _encode_feed
from tests.support.app_processes import app

NONE = [0] * BUCKETS


def server(number: int, served: int = 0, incarnation: int = 1, **fields: Any) -> ServerStatus:
    values: dict[str, Any] = dict.fromkeys(ServerStatus.__struct_fields__, 0)
    values |= {"number": number, "name": f"web-{number}", "state": "alive", "endpoint": f"tcp://x:{number}"}
    values |= {
        "note": "",
        "place": "",
        "http_endpoint": f"http://x:{number}",
        "served": served,
        "incarnation": incarnation,
    }
    return ServerStatus(**values | fields)


def status(servers: list[ServerStatus], lookups: int = 0, epoch: int = 1, **fields: Any) -> ClusterStatus:
    values = ClusterStatus(
        b"c" * 16, epoch, 0, "least-load", 2, 10, 1000, [0, 1, 9, 0], 1, 2, 60.0, lookups, servers,
        {"orders open": 3}, [],
    )  # fmt: skip
    return msgspec.structs.replace(values, **fields)


def stats(number: int, response: list[int], hot: list[tuple[str, int, int]] | None = None) -> NodeStatsAre:
    return NodeStatsAre(f"web-{number}", 30.0, 1.0, {}, hot or [], [], response)


def bucket(index: int, count: int) -> list[int]:
    return [count if each == index else 0 for each in range(BUCKETS)]


@pytest.mark.parametrize(
    ("before", "now", "risen"),
    [(None, 500, 0), (10, 10, 0), (10, 25, 15), (25, 10, 10), (5, 0, 0)],
    ids=["first sight", "still", "rose", "began anew", "began anew and did nothing"],
)
def test_counter_increase_handles_first_samples_and_resets(before: int | None, now: int, risen: int) -> None:
    assert increase(before, now) == risen
    assert increases(None if before is None else [before], [now]) == [risen]


def test_histogram_counts_as_reset_if_any_bucket_decreases() -> None:
    assert increases([5, 5], [7, 4]) == [7, 4]
    assert increases([5], [7, 4]) == [0, 0], "another version's buckets"


@pytest.mark.parametrize(
    ("counts", "share", "seconds"),
    [
        (NONE, 0.5, None),
        (bucket(0, 4), 0.5, RESPONSE_BOUNDS_S[0] / 2),
        (bucket(3, 10), 1.0, RESPONSE_BOUNDS_S[3]),
        (bucket(BUCKETS - 1, 3), 0.5, RESPONSE_BOUNDS_S[-1]),
        ([90, *[0] * (BUCKETS - 2), 10], 0.99, RESPONSE_BOUNDS_S[-1]),
        ([90, 10, *[0] * (BUCKETS - 2)], 0.95, (RESPONSE_BOUNDS_S[0] + RESPONSE_BOUNDS_S[1]) / 2),
    ],
)
def test_quantile_is_interpolated_within_histogram_buckets(
    counts: list[int], share: float, seconds: float | None
) -> None:
    assert quantile(counts, share) == (None if seconds is None else pytest.approx(seconds))


def test_rates_are_computed_from_the_difference_between_two_polls() -> None:
    watch = DashboardModel("gateway")
    watch.add_poll(status([server(1, 1000), server(2, 0)], 5000), [stats(1, bucket(3, 9))], NONE, 0, 10.0)
    assert not watch.points
    watch.add_poll(
        status([server(1, 1030), server(2, 10)], 5100), [stats(1, bucket(3, 12))], bucket(2, 4), 2, 12.0
    )
    feed = watch.feed(12.5)
    point = dict(zip(FIELDS, feed["point"], strict=True))
    assert (point["t"], point["served"], point["lookups"], point["redirects"]) == (12.0, 20.0, 50.0, 2.0)
    assert point["failed"] == 1.0
    assert RESPONSE_BOUNDS_S[2] < point["p50"] <= RESPONSE_BOUNDS_S[3]
    assert [each["share"] for each in feed["servers"]] == [0.75, 0.25]
    assert [each["rate"] for each in feed["servers"]] == [15.0, 5.0]
    assert feed["age"] == 0.5 and feed["cluster"]["orders"] == 3


def test_node_restart_causes_no_negative_or_huge_rate() -> None:
    watch = DashboardModel("gateway")
    watch.add_poll(status([server(1, 9000)], 100_000), [], NONE, 0, 0.0)
    watch.add_poll(status([server(1, 7, incarnation=2)], 20, epoch=2), [], NONE, 0, 1.0)
    assert watch.feed(1.0)["now"]["served"] == 0.0
    assert watch.feed(1.0)["now"]["lookups"] == 0.0
    watch.add_poll(status([server(1, 9, incarnation=2)], 24, epoch=2), [], NONE, 0, 2.0)
    assert watch.feed(2.0)["now"]["served"] == 1.0
    assert watch.feed(2.0)["now"]["lookups"] == 2.0


def test_failed_poll_leaves_a_gap_and_reports_its_error() -> None:
    watch = DashboardModel("gateway")
    watch.add_poll(status([server(1, 0)]), [], NONE, 0, 0.0)
    watch.add_failure("no answer", 1.0)
    feed = watch.feed(9.0)
    assert feed["error"] == "no answer" and feed["age"] == 9.0
    assert feed["point"] == [1.0, *[None] * (len(FIELDS) - 1)]
    watch.add_poll(status([server(1, 5)]), [], NONE, 0, 2.0)
    assert watch.feed(2.0)["error"] == ""


def test_balancers_are_shown_if_there_are_several() -> None:
    watch = DashboardModel("gateway")
    told = status([server(1, 0)])
    watch.add_poll(told, [], NONE, 0, 0.0)
    assert watch.feed(0.0)["cluster"]["balancers"] == []
    told.balancers, told.log = [BalancerStatus("b-1", "tcp://b-1:5600", "away", 9, 77.0)], "no majority"
    cluster = watch.feed(0.0)["cluster"]
    shown = {"name": "b-1", "at": "tcp://b-1:5600", "state": "away", "behind": 9, "silent": 77.0}
    assert (cluster["balancers"], cluster["log"]) == ([shown], "no majority")


def test_feed_shows_app_rates_and_latencies_from_recent_polls() -> None:
    watch = DashboardModel("gateway")
    watch.add_poll(status([server(1)]), [], NONE, 0, 0.0)
    assert watch.feed(0.0)["apps"] == []
    first = [app(endpoint="tcp://a:1"), app(endpoint="tcp://a:2", served=900)]
    watch.add_poll(status([server(1)], apps=first), [], NONE, 0, 1.0)
    assert watch.feed(1.0)["apps"][0]["rate"] == 0, "at first sight nothing is known"
    times = [old + new for old, new in zip(first[0].response, bucket(5, 20), strict=True)]
    busy = app(endpoint="tcp://a:1", served=120, failed=4, busy=3, response=times)
    # The other one was started again.
    apps = [busy, app("dead", endpoint="tcp://a:2", served=900)]
    watch.add_poll(status([server(1)], apps=apps), [], NONE, 0, 3.0)
    [shown] = watch.feed(3.0)["apps"]
    assert (shown["rate"], shown["failed"]) == (6.67, 1.33), "in three seconds"
    assert RESPONSE_BOUNDS_S[4] < shown["p50"] < shown["p99"] <= RESPONSE_BOUNDS_S[5]
    assert (shown["states"], shown["busy"], shown["room"]) == ({"alive": 1, "dead": 1}, 3, 16)
    assert (shown["name"], shown["prefix"], shown["app"]) == ("shop-1", "/shop/", "shop:app")


def test_truncated_app_list_keeps_the_unhealthy_apps() -> None:
    watch = DashboardModel("gateway")
    apps = [app("dead" if n == 150 else "alive", name=f"shop-{n}") for n in range(200)]
    watch.add_poll(status([server(1)], apps=apps), [], NONE, 0, 0.0)
    feed = watch.feed(0.0)
    assert (len(feed["apps"]), feed["apps_total"]) == (50, 200)
    assert "shop-150" in [each["name"] for each in feed["apps"]]


def test_feed_has_no_age_before_the_first_successful_poll() -> None:
    watch = DashboardModel("gateway")
    watch.add_failure("no answer", 1.0)
    assert watch.feed(2.0)["age"] is None


def test_history_is_bounded() -> None:
    watch = DashboardModel("gateway")
    for second in range(HISTORY + 50):
        watch.add_poll(status([server(1, second)]), [], NONE, 0, float(second))
    assert len(watch.points) == HISTORY
    assert watch.points[-1][0] == HISTORY + 49


def test_hot_pages_are_merged_across_servers_and_kept_between_polls() -> None:
    watch = DashboardModel("gateway")
    servers = [server(1), server(2)]
    answers = [stats(1, NONE, [("/a", 5, 50), ("/b", 9, 90)]), stats(2, NONE, [("/a", 7, 70)])]
    watch.add_poll(status(servers), answers, NONE, 0, 0.0)
    watch.add_poll(status(servers), [stats(1, NONE), stats(2, NONE)], NONE, 0, 1.0)
    assert watch.feed(1.0)["hot"] == [
        {"name": "/a", "visits": 12, "bytes": 120, "servers": 2},
        {"name": "/b", "visits": 9, "bytes": 90, "servers": 1},
    ]
    watch.add_poll(status(servers[1:]), [], NONE, 0, 2.0)
    assert [each["name"] for each in watch.feed(2.0)["hot"]] == ["/a"], "of servers that are known only"


def test_most_visited_pages_have_urls_and_no_internal_records() -> None:
    watch = DashboardModel("console", lambda name: f"shop.test{name}")
    visits = [(name, 1, 1) for name in ("/_dws/config/hosts", "/_dws-releases/state", "/a")]
    watch.add_poll(status([server(1)]), [stats(1, NONE, visits)], NONE, 0, 0.0)
    assert [each["url"] for each in watch.hot()] == ["shop.test/a"]


def test_pages_that_get_more_copies_come_first() -> None:
    watch = DashboardModel("gateway")
    told = status([server(1)], hot=[HotPage("/a", 5, 10, 3, 4)])
    watch.add_poll(told, [stats(1, NONE, [("/a", 5, 50), ("/b", 9, 90)])], NONE, 0, 0.0)
    assert [(each["name"], each.get("copies")) for each in watch.hot()] == [("/a", (3, 4)), ("/b", None)]


def test_feed_event_size_is_bounded_with_many_long_names() -> None:
    ugly, url = "\U0001f4a5" * 1000, "http://" + "x" * 300
    servers = [server(n, name=ugly, note=ugly, place=ugly, http_endpoint=url) for n in range(1000)]
    choices = [RecentChoice(0.1, "/" + ugly, 1, ugly, [(ugly, 1.0)] * 16, ugly)] * 20
    apps = [app(name=ugly + str(n), app=ugly, prefix=f"/{ugly}/", text=ugly) for n in range(200)]
    watch = DashboardModel("gateway")
    hot = [("/" + ugly + str(n), 1, 1) for n in range(20)]
    for second in range(2):
        told = status(servers, choices=choices, apps=apps)
        watch.add_poll(told, [stats(1, NONE, hot)], NONE, 0, float(second))
    event = _encode_feed(watch)
    assert len(event) <= EVENT_MAX_BYTES
    assert msgspec.json.decode(event)["servers_total"] == 1000


def test_truncated_server_list_keeps_the_unhealthy_servers() -> None:
    servers = [server(n, state="dead" if n == 150 else "alive") for n in range(200)]
    watch = DashboardModel("gateway")
    watch.add_poll(status(servers), [], NONE, 0, 0.0)
    shown = watch.feed(0.0)["servers"]
    assert len(shown) == 100 and 150 in [int(each["name"][4:]) for each in shown]


def test_feed_replaces_nan_and_infinite_values() -> None:
    watch = DashboardModel("gateway")
    odd = server(1, download_load_s=float("inf"), cpu_share=float("nan"), last_beat_age_s=float("inf"))
    watch.add_poll(status([odd]), [], NONE, 0, 0.0)
    [shown] = watch.feed(0.0)["servers"]
    assert (shown["load"], shown["cpu"], shown["silent"]) == (None, 0, None)


def test_servers_are_sorted_by_name_in_natural_order() -> None:
    watch = DashboardModel("gateway")
    servers = [server(n, name=name) for n, name in enumerate(["web-10", "web-2", "9", "web-1", "web"])]
    watch.add_poll(status(servers), [], NONE, 0, 0.0)
    assert [each["name"] for each in watch.feed(0.0)["servers"]] == ["9", "web", "web-1", "web-2", "web-10"]
