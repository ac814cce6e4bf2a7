"""`dws status`, once and as a watch."""

import json

from dws import errors
from dws.cli.diagnostics.cluster import StatusWatch, status_text
from dws.cli.session import Session
from dws.protocol.messages import BalancerStatus, HotPage, RepairStatus, SeparationStatus, SilentPair
from tests.cli.fake_client import FakeClient, Run
from tests.support.app_processes import app


def test_status_shows_pages_and_servers_as_text_and_json(run: Run) -> None:
    shown = run("status").stdout
    assert "10 files, 4.0 KiB: 10 files with 2 copies" in shown
    assert "web-1   alive" in shown
    told = json.loads(run("status", "--json").stdout)
    assert told["servers"][0]["state"] == "alive"
    assert told["page_copies"] == [0, 0, 10, 0]


def test_status_shows_repair_and_drain_progress() -> None:
    told = FakeClient().status()
    assert "repair" not in status_text(told)
    told.repair = RepairStatus(5, 4096, 2, 10, 999, 2.0, 2048.0, 2.0, 3, 0, 1)
    shown = status_text(told)
    for part in ("5 files, 4.0 KiB to copy", "2 in flight", "2.0 KiB/s", "2 s left", "3 files over-rep"):
        assert part in shown
    told.repair = RepairStatus(missing=5, text="no server has room")
    assert "waiting: no server has room" in status_text(told)
    told.servers[0].draining, told.servers[0].to_move = True, 7
    assert "draining: 7 files, 0 B left to move" in status_text(told)
    told.servers[0].to_move = 0
    assert "safe to stop" in status_text(told)
    told.servers[0].state = "joining"
    assert "safe to stop" not in status_text(told) and "not know its files yet" in status_text(told)


def test_status_shows_files_and_internal_records() -> None:
    status = FakeClient().status()
    status.pages, status.bytes_visible, status.files, status.file_bytes = 19, 30, 4, 20
    assert "4 uploaded files, 20 B; 15 internal records, 10 B" in status_text(status)


def test_status_shows_failure_domains_and_hot_pages() -> None:
    told = FakeClient().status()
    assert "place" not in status_text(told)
    told.servers[0].place = "north/a"
    told.separation = SeparationStatus(5, 4096, 1, 10, 2048.0, 2.0)
    told.hot = [HotPage(f"/{number}", 1_000 * number, 10, 3, 4) for number in range(7)]
    for part in (
        "north/a", "5 files with copies in too few failure domains, 4.0 KiB to move, 2.0 KiB/s, 2 s left",
        "/6: 6,000 visits per period, 3 of 4 copies", "and 2 more files",
    ):  # fmt: skip
        assert part in status_text(told)
    told.separation.text = "no server is alive in south/b"
    assert "to move, waiting: no server is alive in south/b" in status_text(told)


def test_status_lists_server_pairs_that_cannot_reach_each_other() -> None:
    told = FakeClient().status()
    told.pairs = [SilentPair("web-1", "web-2", 40.0)]
    assert "web-1 cannot reach web-2 for 40 s" in status_text(told)
    told.pairs *= 12
    assert "and 2 more pairs" in status_text(told)


def test_status_shows_the_role_and_lag_of_each_balancer() -> None:
    told = FakeClient().status()
    assert "balancers" not in status_text(told)
    told.balancers = [
        BalancerStatus("b-1", "tcp://b-1:5600", "leading"),
        BalancerStatus("b-2", "tcp://b-2:5600", "following", 1_200, 0.4),
        BalancerStatus("b-3", "tcp://b-3:5600", "following", 0, 5.0),
        BalancerStatus("b-4", "tcp://b-4:5600", "away", 7, 600.0),
    ]
    line = "balancers b-1 leading, b-2 following 1,200 entries behind, b-3 following, last seen 5 s ago, "
    assert f"\n{line}b-4 away for 10 min\n" in status_text(told)
    text = "the leader b-1 is unreachable from this host; requests are relayed through b-2"
    assert f"\nrelay     {text}\n" in status_text(told, "tcp://b-2:5600")
    told.balancers[3].name = "b-1"
    assert "b-1 away from tcp://b-4:5600 for 10 min" in status_text(told)
    told.balancers[3].name = "b-4"
    told.log = "no majority of etcd answers"
    shown = status_text(told)
    assert "\nbalancers state unknown: b-1, b-2, b-3, b-4\nlog       no majority of etcd answers\n" in shown


def test_status_watch_reports_an_unreachable_balancer(run: Run, client: FakeClient) -> None:
    now = [100.0]
    watch = StatusWatch(Session(client.connect), clock=lambda: now[0])
    assert "NO RESPONSE" not in watch.report(client)  # type: ignore[arg-type]
    client.raises = errors.Unreachable("no answer from tcp://127.0.0.1:5600")
    now[0] += 12
    lost = watch.report(client)  # type: ignore[arg-type]
    assert lost.startswith("NO RESPONSE from tcp://127.0.0.1:5600 for 12 s: no answer")
    assert "last known status (may be out of date)" in lost
    client.raises = None
    assert "NO RESPONSE" not in watch.report(client)  # type: ignore[arg-type]


def test_status_shows_app_statistics_and_drain_state() -> None:
    told = FakeClient().status()
    assert "prefix" not in status_text(told)
    why = "/shop/ is served by shop:app (shop-1): drain that one, or choose another prefix"
    told.apps = [app(busy=3), app("dead"), app(name="shop-2\x1b[2J", app="shop:next", served=0, text=why)]
    shown = status_text(told)
    rows = [line.split() for line in shown.splitlines()]
    heading = "app prefix name processes state busy served failed mean p99 cpu"
    assert heading.split() in rows
    sums = "shop:app /shop/ shop-1 2 1 alive, 1 dead 3 of 16 200 0 2 ms"
    assert sums.split() in [row[:15] for row in rows]
    assert f"note      shop-2\\x1b[2J: {why}" in shown and "\x1b" not in shown
    told.apps = [app("draining", draining=True, busy=1)]
    assert "note      shop-1: draining: 1 request left" in status_text(told)
    told.apps = [app("drained", draining=True)]
    assert "note      shop-1: drained: safe to stop" in status_text(told)


def test_status_groups_the_nodes_by_version() -> None:
    status = FakeClient().status()
    status.dws_version = "0.8.0"
    assert "version   0.8.0: balancer\nversion   unknown: web-1" in status_text(status)
    status.servers[0].dws_version = "0.7.0"
    status.balancers = [
        BalancerStatus("b-1", "tcp://b-1:5600", "leading", dws_version="0.8.0"),
        BalancerStatus("b-2", "tcp://b-2:5600", "following", dws_version="0.7.0"),
    ]
    assert "version   0.8.0: b-1\nversion   0.7.0: b-2, web-1" in status_text(status)
