"""Only idempotent requests are resent, every drop and retry is reported, and connections are kept."""

import json
import select
import socket
from contextlib import closing
from functools import partial

import pytest

from loadgen.http_connections import Dropped, Links
from loadgen.http_loop import open_load
from loadgen.http_requests import requests_of
from loadgen.http_scenario import HttpScenario
from loadgen.measured import ClientResult, Drops
from loadgen.plan import Plan
from loadgen.reports.comparing import compare
from loadgen.reports.html_report import to_html
from loadgen.reports.merging import merge
from loadgen.reports.report import from_json, to_json
from loadgen.reports.text import to_text
from loadgen.reports.thresholds import check, parse
from loadgen.talk import Work
from tests.loadgen.builders import finished
from tests.loadgen.reports.test_report import client, report
from tests.loadgen.test_http_loop import OK, Raw, ran, respond_with, url

__all__ = ["url"]

TRUNCATED = b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 9\r\n\r\nyes"
EARLY_HINTS = b"HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n"
WITHIN_S = 30.0


def failures(result: ClientResult) -> dict[str, int]:
    return {failure.label: failure.count for failure in result.tallies["download"].failures}


@pytest.mark.parametrize("method", ["POST", "PATCH", "PURGE"])
def test_dropped_request_that_is_not_idempotent_fails_and_is_not_resent(url: str, method: str) -> None:
    respond_with(OK, b"")
    result = ran(url, count=10, threads=1, method=method)
    assert len(Raw.seen) == 10
    assert (failures(result), result.drops) == ({"connection dropped": 5}, Drops(5, 0))


@pytest.mark.parametrize("method", ["GET", "PUT", "DELETE"])
def test_dropped_idempotent_request_is_retried_and_counted(url: str, method: str) -> None:
    respond_with(OK, b"")
    result = ran(url, count=10, threads=1, method=method)
    assert len(Raw.seen) == 19
    assert (failures(result), result.drops) == ({}, Drops(9, 9))


def test_dropped_retry_is_counted_and_not_retried(url: str) -> None:
    respond_with(OK, b"", b"")
    result = ran(url, count=2, threads=1)
    assert (failures(result), result.drops) == ({"connection dropped": 1}, Drops(2, 1))


def test_truncated_response_is_a_drop_and_garbage_is_not(url: str) -> None:
    respond_with(TRUNCATED, b"nonsense\r\n\r\n", EARLY_HINTS + TRUNCATED)
    result = ran(url, count=3, threads=1)
    assert (failures(result), result.drops) == ({"connection dropped": 2, "invalid response": 1}, Drops(2, 0))


def test_post_that_is_dropped_while_its_body_is_sent_is_a_drop(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Raw, "handle", lambda self: self.request.recv(1))
    result = ran(url, count=2, threads=1, body="x" * (16 << 20))
    assert (failures(result), result.drops) == ({"connection dropped": 2}, Drops(2, 0))


@pytest.mark.parametrize("method", ["GET", "POST"])
def test_connection_that_was_closed_while_idle_is_replaced_without_a_drop(
    url: str, method: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    plan = Plan(count=1, threads=1, clients=1, files=1)
    work = Work(plan, 0, "", WITHIN_S, [], [], "", requests=requests_of(url, method))
    with monkeypatch.context() as patch:
        patch.setattr(Raw, "handle", lambda self: None)
        load = open_load(work, 0)
        assert select.select([load.poller], [], [], WITHIN_S)[0]
    result = finished(work, lambda work, thread: load).result()
    assert (len(Raw.seen), failures(result), result.drops) == (1, {}, Drops(0, 0))


def test_long_lived_connection_notices_a_close_that_arrives_with_the_response(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def respond_twice_and_close(handler: Raw) -> None:
        if handler.request.recv(4096):
            handler.request.sendall(OK)
        if handler.request.recv(4096):
            # Corking puts the response and the close into one TCP segment.
            handler.request.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 1)
            handler.request.sendall(OK)

    monkeypatch.setattr("loadgen.http_connections._CHECKED_REQUESTS", 0)
    monkeypatch.setattr(Raw, "handle", respond_twice_and_close)
    result = ran(url, count=5, threads=1, method="POST")
    assert (failures(result), result.drops) == ({}, Drops(0, 0))


@pytest.mark.parametrize(
    ("response", "is_kept"),
    [
        (OK.removesuffix(b"yes"), True),
        (b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n", True),
        (b"HTTP/1.1 200 OK\r\nX-Length: unknown\r\n\r\n", True),
        (b"HTTP/1.0 200 OK\r\nConnection: Keep-Alive\r\nContent-Length: 3\r\n\r\n", True),
        (b"HTTP/1.0 200 OK\r\nContent-Length: 3\r\n\r\n", False),
        (b"HTTP/1.1 200 OK\r\nConnection: Close\r\nContent-Length: 3\r\n\r\n", False),
        (OK, False),
    ],
    ids=["length", "chunked", "no length", "1.0 with keep-alive", "1.0", "close", "stray body"],
)
def test_head_keeps_its_connection_if_the_response_allows_it(
    url: str, response: bytes, is_kept: bool
) -> None:
    respond_with(response)
    result = ran(url, count=5, threads=1, method="HEAD")
    assert (result.statuses, result.drops) == ({"200": 5}, Drops(0, 0))
    # The first connection only checks that the server is there.
    assert Raw.connections == 1 + (1 if is_kept else 5)


def test_page_scenario_reports_its_retries(url: str) -> None:
    respond_with(OK, b"")
    work = Work(Plan(count=3, threads=1, clients=1, files=1), 0, "", WITHIN_S, ["/a"], [], "", url)
    result = finished(work, partial(HttpScenario, names={})).result()
    assert (failures(result), result.drops) == ({}, Drops(2, 2))


@pytest.mark.parametrize(("method", "response"), [("POST", b""), ("GET", TRUNCATED)])
def test_page_client_resends_neither_a_post_nor_a_partly_answered_request(
    url: str, method: str, response: bytes
) -> None:
    respond_with(OK, response)
    with closing(Links(WITHIN_S)) as links:
        links.ask(method, url)
        with pytest.raises(Dropped):
            links.ask(method, url)
    assert (len(Raw.seen), links.drops) == (2, Drops(1, 0))


def test_page_client_replaces_a_connection_that_was_closed_while_idle(url: str) -> None:
    # The test server closes the connection if it finds "close" anywhere in the response's header.
    respond_with(b"HTTP/1.1 200 OK\r\nX-Silently: close\r\nContent-Length: 0\r\n\r\n")
    with closing(Links(WITHIN_S)) as links:
        links.ask("POST", url)
        [connection] = links._links.values()
        assert select.select([connection._socket], [], [], WITHIN_S)[0]
        assert links.ask("POST", url)[0] == 200
    assert links.drops == Drops(0, 0)


def test_drops_and_retries_survive_merging_and_appear_in_every_format() -> None:
    parts = [report(client(0, drops=drops)) for drops in (Drops(2, 2), Drops(3, 2), None)]
    merged = merge([from_json(to_json(part)) for part in parts], ["a", "b", "c"])
    assert json.loads(to_json(merged))["summary"]["drops"] == {"dropped": 5, "retried": 4}
    for shown in (to_text(merged), to_html(merged)):
        assert "dropped 5 requests by closing the connection; the generator retried 4." in shown
        assert "All 9 requests succeeded" not in shown
    rows = {row.name: (row.first, row.second) for row in compare(parts[0], merged, ("a", "b")).rows}
    assert (rows["dropped"], rows["retried"]) == (("2", "5"), ("2", "4"))


@pytest.mark.parametrize(
    ("threshold", "drops", "passed", "said"),
    [
        ("dropped>0", Drops(1, 0), False, "dropped is 1"),
        ("retried>0", Drops(1, 0), True, "retried is 0"),
        ("retried>0", None, False, "not measured"),
    ],
)
def test_thresholds_apply_to_drops_and_retries(
    threshold: str, drops: Drops | None, passed: bool, said: str
) -> None:
    result = check(parse(threshold), report(client(0, drops=drops)))
    assert (result.passed, result.said) == (passed, said)
