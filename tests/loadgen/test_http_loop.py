"""Plain HTTP load, against a server in a thread that answers in all the ways that HTTP has."""

import socketserver
import ssl
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, ClassVar

import pytest

from loadgen.histogram import from_plain
from loadgen.http_access import Access
from loadgen.http_loop import open_load
from loadgen.http_requests import requests_of
from loadgen.measured import ClientResult
from loadgen.plan import Plan, Stage
from loadgen.talk import Work
from tests.loadgen.builders import prepared, serving
from tests.web.sites.certificates import made

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nyes"


class Raw(socketserver.BaseRequestHandler):
    """Answers each request with what `answer` makes of it. It closes the connection if the answer
    is empty, says "close", or has no length."""

    answer: ClassVar[Callable[[bytes], bytes]] = staticmethod(lambda request: OK)
    seen: ClassVar[list[bytes]] = []
    connections: ClassVar[int] = 0

    def handle(self) -> None:
        Raw.connections += 1
        data = b""
        while True:
            while b"\r\n\r\n" not in data[:1000] or len(data) < self._whole(data[:1000]):
                part = self.request.recv(1 << 20)
                if not part:
                    return
                data += part
            whole, data = data[: self._whole(data)], data[self._whole(data) :]
            Raw.seen.append(whole)
            answer = Raw.answer(whole)
            self.request.sendall(answer)
            head = answer.partition(b"\r\n\r\n")[0]
            if b"close" in head or (b"Length" not in head and b"chunked" not in head):
                return

    @staticmethod
    def _whole(data: bytes) -> int:
        head, _, _ = data.partition(b"\r\n\r\n")
        length = head.partition(b"Content-Length: ")[2].partition(b"\r\n")[0]
        return len(head) + 4 + int(length or 0)


class Server(socketserver.ThreadingTCPServer):
    request_queue_size = 64


@pytest.fixture
def url() -> Iterator[str]:
    Raw.answer, Raw.seen, Raw.connections = staticmethod(lambda request: OK), [], 0
    with Server(("127.0.0.1", 0), Raw) as server, serving(server) as address:
        yield address


def ran(url: str, count: int = 20, threads: int = 2, timeout_s: float = 30.0, **how: Any) -> ClientResult:
    """timeout_s: of the requests; to connect there is always time."""
    plan = Plan(
        count=count, threads=threads, clients=1, files=1, rate=how.pop("rate", None), **how.pop("plan", {})
    )
    work = Work(plan, 0, "", 30.0, [], [], "", requests=requests_of(url, **how))
    team = prepared(work, open_load)
    work.timeout_s = timeout_s
    team.go(time.monotonic())
    team.join()
    return team.result()


def respond_with(*responses: bytes) -> None:
    """Make the server use these responses in rotation. An empty response drops the request."""
    Raw.answer = staticmethod(lambda request: responses[(len(Raw.seen) - 1) % len(responses)])


def lines() -> list[str]:
    return [request.partition(b" HTTP/")[0].decode() for request in Raw.seen]


@pytest.mark.parametrize("rate", [None, 20_000.0])
def test_given_url_is_requested_over_keep_alive_connections(url: str, rate: float | None) -> None:
    result = ran(f"{url}/a%20b?q=ä&x=1", rate=rate)
    tally = result.tallies["download"]
    assert (tally.requests, tally.bytes, tally.pages, tally.failures) == (20, 60, 0, [])
    assert from_plain(tally.latency).count == 20
    assert result.statuses == {"200": 20}
    assert set(lines()) == {"GET /a%20b?q=%C3%A4&x=1"}
    assert Raw.connections == 3  # one to see who answers
    assert (result.late is not None) == (rate is not None)


def test_request_has_the_expected_method_headers_and_body(url: str) -> None:
    ran(url, count=1, threads=1, body="{}", headers=["Content-Type: application/json", "host: there"])
    [asked] = Raw.seen
    head, _, body = asked.decode().partition("\r\n\r\n")
    assert body == "{}"
    assert head.split("\r\n")[0] == "POST / HTTP/1.1"
    assert {"Content-Type: application/json", "host: there", "Content-Length: 2"} <= set(head.split("\r\n"))
    assert "Host:" not in head


@pytest.mark.parametrize(
    "answer",
    [
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nyes\r\n0\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 3\r\n\r\nyes",
        b"HTTP/1.0 200 OK\r\n\r\nyes",
        b"HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n" + OK,
    ],
    ids=["chunked", "closed", "without a length", "after a hint"],
)
def test_response_body_is_read_completely_with_each_framing(url: str, answer: bytes) -> None:
    respond_with(answer)
    tally = ran(url).tallies["download"]
    assert (tally.requests, tally.bytes, tally.failures) == (20, 60, [])


def test_head_response_is_read_without_a_body(url: str) -> None:
    respond_with(OK.removesuffix(b"yes"))
    tally = ran(url, method="head").tallies["download"]
    assert (tally.requests, tally.bytes, tally.failures) == (20, 0, [])


@pytest.mark.parametrize(
    ("answer", "kind", "said"),
    [
        (b"HTTP/1.1 404 No\r\nContent-Length: 0\r\n\r\n", "HTTP 404", "GET /: the response status was 404"),
        (
            b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 9\r\n\r\nyes",
            "BadAnswer",
            "closed before",
        ),
        (b"nonsense\r\n\r\n", "BadAnswer", "GET /: "),
        (b"", "BadAnswer", "closed before"),
    ],
    ids=["status", "short", "nonsense", "nothing"],
)
def test_error_status_or_malformed_response_counts_as_a_failure(
    url: str, answer: bytes, kind: str, said: str
) -> None:
    respond_with(answer)
    tally = ran(url).tallies["download"]
    assert [(one.kind, one.count) for one in tally.failures] == [(kind, 20)]
    assert said in tally.failures[0].first


def test_request_without_a_response_times_out(url: str) -> None:
    is_over = threading.Event()

    def answer(request: bytes) -> bytes:
        is_over.wait()
        return OK

    Raw.answer = staticmethod(answer)
    try:
        tally = ran(url, count=2, timeout_s=0.001).tallies["download"]
    finally:
        is_over.set()
    assert [(one.kind, one.count) for one in tally.failures] == [("TimedOut", 2)]


def test_a_large_body_is_sent_and_received_in_parts(url: str) -> None:
    Raw.answer = staticmethod(
        lambda request: b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (len(request), request)
    )
    tally = ran(url, count=4, body="x" * (4 << 20)).tallies["download"]
    assert tally.failures == []
    assert tally.bytes > 4 * (4 << 20)


def test_https_url_uses_tls_and_verifies_the_certificate_unless_insecure(
    url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    made(tmp_path)
    here = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    here.load_cert_chain(tmp_path / "one.pem", tmp_path / "one.key")
    plain = Server.get_request

    def wrapped(server: Server) -> Any:
        link, address = plain(server)
        try:
            return here.wrap_socket(link, server_side=True), address
        except OSError:  # whoever looks whether somebody answers says nothing
            link.close()
            raise

    monkeypatch.setattr(Server, "get_request", wrapped)
    with pytest.raises(AssertionError, match="CERTIFICATE_VERIFY_FAILED"):
        ran(url.replace("http:", "https:"))
    trusting = Access(cacert=str(tmp_path / "one.pem"))
    assert ran(url.replace("http://127.0.0.1", "https://localhost"), access=trusting).statuses == {"200": 20}
    respond_with(b"HTTP/1.1 200 OK\r\nContent-Length: 50000\r\n\r\n" + b"x" * 50000)
    tally = ran(url.replace("http:", "https:"), access=Access(insecure=True)).tallies["download"]
    assert (tally.requests, tally.bytes, tally.failures) == (20, 1_000_000, [])


@pytest.mark.parametrize(
    ("answer", "expect", "kinds"),
    [
        (OK, ["Status = 2xx", "body~yes", "body!~no"], []),
        (OK, ["status=201,204"], ["HTTP 200"]),
        (OK, ["body~OK"], ["Unexpected"]),
        (OK, ["body!~yes"], ["Unexpected"]),
        (b"HTTP/1.0 404 No\r\n\r\n", ["status=404"], []),
        (b"HTTP/1.0 500 No\r\n\r\nyes", ["body~yes"], ["HTTP 500"]),
        (
            b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\nO\r\n1\r\nK\r\n0\r\n\r\n",
            ["body~OK"],
            [],
        ),
    ],
)
def test_response_is_checked_against_status_and_body_expectations(
    url: str, answer: bytes, expect: list[str], kinds: list[str]
) -> None:
    respond_with(answer)
    assert [one.kind for one in ran(url, count=2, expect=expect).tallies["download"].failures] == kinds


def test_staged_load_uses_only_active_users_and_applies_think_time(url: str) -> None:
    plan = {"stages": (Stage(3600, 2),), "duration_s": 3600, "think_s": (0.01, 0.01)}
    result = ran(url, count=4, plan=plan)
    assert result.statuses == {"200": 4}
    assert result.tallies["download"].latency.total_s <= result.elapsed_s - 0.03
