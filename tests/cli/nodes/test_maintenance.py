"""`dws node`: draining a server, taking it back, forgetting it."""

import json
from typing import Any

import pytest

from dws import errors
from dws.protocol.messages import AppStatus, ClusterStatus, FrontEndStatus, Maintained
from tests.cli.fake_client import FakeClient, Run
from tests.support.app_processes import app


def drained(
    to_move: int, state: str = "draining", draining: bool = True, incarnation: int = 7
) -> ClusterStatus:
    told = FakeClient().status()
    server = told.servers[0]
    server.state, server.draining, server.to_move = state, draining, to_move
    server.incarnation = incarnation
    return told


def test_node_drain_waits_until_it_is_safe_to_stop(run: Run, statuses: list[Any]) -> None:
    statuses += [drained(9), errors.Unreachable("no answer from x"), drained(4), drained(0)]
    result = run("node", "drain", "web-1")
    assert result.exit_code == 0 and "web-1 is safe to stop" in result.stdout
    for part in ("9 files", "still trying: no answer from x", "4 files"):
        assert part in result.stderr
    assert not statuses


def test_node_drain_keeps_waiting_while_the_server_is_joining(run: Run, statuses: list[Any]) -> None:
    """A balancer that has just started knows of no page on it, which is not the same as none."""
    statuses += [drained(9), drained(0, "joining"), drained(9), drained(0)]
    assert run("node", "drain", "web-1").exit_code == 0
    assert not statuses


def test_node_drain_json_prints_one_line_per_poll(run: Run, statuses: list[Any]) -> None:
    statuses += [drained(9), drained(0)]
    lines = [json.loads(line) for line in run("node", "drain", "web-1", "--json").stdout.splitlines()]
    assert [line["to_move"] for line in lines] == [9, 0] and "missing" in lines[0]["repair"]


@pytest.mark.parametrize(
    ("last", "text"),
    [
        (drained(3, "dead"), "died with 3 files left to move"),
        (drained(0, "dead"), "all its files are on other servers"),
        (drained(0, "dead", incarnation=0), "does not know which files it stores"),
        (drained(3, "alive", draining=False), "was cancelled"),
    ],
)
def test_node_drain_fails_on_server_death_or_cancellation(
    run: Run, statuses: list[Any], last: Any, text: str
) -> None:
    statuses += [drained(5), last]
    result = run("node", "drain", "web-1")
    assert result.exit_code == 1 and text in result.stderr


def test_interrupted_node_drain_prints_how_to_cancel_the_drain(run: Run, statuses: list[Any]) -> None:
    statuses += [drained(5), KeyboardInterrupt()]
    result = run("node", "drain", "web-1")
    assert result.exit_code == 130 and "cancel with `dws node resume web-1`" in result.stderr


def test_node_drain_with_no_wait_returns_immediately(run: Run) -> None:
    assert "web-1 is draining" in run("node", "drain", "web-1", "--no-wait").stdout
    told = json.loads(run("node", "drain", "web-1", "--no-wait", "--json").stdout)
    assert (told["name"], told["to_move"]) == ("web-1", 3)


def test_node_resume_forget_and_refused_drain_report_their_results(run: Run, client: FakeClient) -> None:
    assert "web-1 is alive, and not draining" in run("node", "resume", "web-1").stdout
    assert run("node", "forget", "web-1", "--force", "--number", "7").stdout == "web-1 is forgotten\n"
    assert client.forced
    client.raises = errors.TooFewServers("without web-1 there is 1")
    result = run("node", "drain", "web-1")
    assert result.exit_code == 1 and "without web-1 there is 1" in result.stderr


@pytest.mark.parametrize(
    ("server", "gateway", "meant"),
    [("alive", "dead", "the gateway"), ("dead", "dead", "web-1"), ("dead", "alive", "web-1")],
)
def test_node_forget_of_a_shared_name_prefers_a_dead_web_server(
    run: Run, client: Any, statuses: list[Any], server: str, gateway: str, meant: str
) -> None:
    status = drained(0, server)
    status.front_ends = [FrontEndStatus("web-1", "gateway", "host", "http://host", {}, "", gateway, 9.0)]
    statuses.append(status)
    client.forget_front_end = lambda name: Maintained(0, "the gateway", "forgotten", False, 0, 0)
    assert run("node", "forget", "web-1").stdout == f"{meant} is forgotten\n"


def with_apps(*apps: AppStatus, uptime_s: float = 60.0) -> ClusterStatus:
    told = FakeClient().status()
    told.apps, told.uptime_s = list(apps), uptime_s
    return told


def test_node_drain_of_an_app_waits_until_none_of_its_processes_has_a_request_left(
    run: Run, statuses: list[Any]
) -> None:
    busy, done = app("draining", draining=True, busy=2), app("drained", draining=True)
    other = app(name="shop-2", busy=5)
    statuses += [
        with_apps(busy, busy, other),
        errors.Unreachable("no answer from x"),
        with_apps(uptime_s=1.0),
        with_apps(done, busy, other),
        with_apps(done, done, other),
    ]
    result = run("node", "drain", "shop-1")
    assert result.exit_code == 0 and "shop-1 is safe to stop: it has finished all" in result.stdout
    for part in ("4 requests left", "still trying: no answer from x", "2 requests left"):
        assert part in result.stderr
    assert not statuses


def test_app_drain_json_prints_the_busy_count_per_poll(run: Run, statuses: list[Any]) -> None:
    statuses += [with_apps(app("draining", draining=True, busy=2)), with_apps(app("drained", draining=True))]
    lines = [json.loads(line) for line in run("node", "drain", "shop-1", "--json").stdout.splitlines()]
    assert lines == [{"app": "shop-1", "busy": 2}, {"app": "shop-1", "busy": 0}]


@pytest.mark.parametrize(
    ("last", "text"),
    [
        (with_apps(app("dead")), "all processes of shop-1 are dead"),
        (with_apps(), "all processes of shop-1 are dead"),
        (with_apps(app()), "was cancelled"),
    ],
)
def test_app_drain_fails_on_process_death_or_cancellation(
    run: Run, statuses: list[Any], last: Any, text: str
) -> None:
    statuses += [with_apps(app("draining", draining=True)), last]
    result = run("node", "drain", "shop-1")
    assert result.exit_code == 1 and text in result.stderr


def test_node_resume_reports_that_an_app_is_not_draining(run: Run) -> None:
    assert "shop-1 is alive, and not draining" in run("node", "resume", "shop-1").stdout


@pytest.mark.parametrize("wrong", [["--number", "0"], ["--number", "x"], ["--force"], ["more"]])
def test_node_drain_with_invalid_arguments_sends_no_request(
    run: Run, client: FakeClient, wrong: list[str]
) -> None:
    client.raises = AssertionError("something was sent")
    assert run("node", "drain", "web-1", *wrong).exit_code == 2


@pytest.mark.parametrize(("time", "told"), [("", "10 min"), ("90s", "90 s"), ("2h", "2"), ("30", "30 s")])
def test_node_pause_reports_the_allowed_downtime(run: Run, client: FakeClient, time: str, told: str) -> None:
    result = run("node", "pause", "web-1", *(["--for", time] if time else []))
    assert result.exit_code == 0 and f"web-1 may be offline for {told}" in result.stdout


@pytest.mark.parametrize("time", ["soon", "10x", "-5m", "0", "25h", "1e9"])
def test_node_pause_rejects_an_invalid_duration(run: Run, client: FakeClient, time: str) -> None:
    result = run("node", "pause", "web-1", "--for", time)
    says = "is out of range" if time in ("0", "25h", "1e9") else "is not a duration"
    assert result.exit_code == 2 and says in result.stderr
