"""Pages over HTTP, against a server in a thread: redirects, digests, kept connections, what is no answer."""

import json
import socket
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import ClassVar

import pytest
from blake3 import blake3

from dws.errors import IntegrityError
from loadgen.http_connections import Links
from loadgen.http_scenario import HttpError, HttpScenario, check_url, servers_behind
from loadgen.plan import Plan, PlanError
from loadgen.runner import RunError, survey
from loadgen.talk import Work
from tests.loadgen.builders import serving


class Site(BaseHTTPRequestHandler):
    """Each name's answer: (status, headers, body). `seen`: method, path and client port of each request."""

    protocol_version = "HTTP/1.1"
    answers: ClassVar[dict[str, tuple[int, dict[str, str], bytes]]] = {}
    seen: ClassVar[list[tuple[str, str, int]]] = []
    tokens: ClassVar[list[str | None]] = []
    closes: ClassVar[bool] = False

    def do_GET(self) -> None:
        self._answer()

    def do_PUT(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if self.path not in self.answers:
            self.answers[self.path] = (200, {}, body)
        self._answer(201)

    def _answer(self, put: int = 0) -> None:
        self.seen.append((self.command, self.path, self.client_address[1]))
        self.tokens.append(self.headers["Authorization"])
        status, headers, body = self.answers.get(self.path, (404, {}, b"no"))
        self.send_response(put if put and status == 200 else status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)
        self.close_connection = self.closes  # without a word, as servers close idle connections

    def log_message(self, format: str, *args: object) -> None:
        pass


@pytest.fixture
def url() -> Iterator[str]:
    Site.answers, Site.seen, Site.tokens, Site.closes = {}, [], [], False
    with ThreadingHTTPServer(("127.0.0.1", 0), Site) as server, serving(server) as address:
        yield address


@pytest.fixture
def scenario(url: str) -> Iterator[HttpScenario]:
    made = HttpScenario(Work(Plan(), 0, "", 30.0, ["/a"] * 10, [], "/load", url), 0, {})
    yield made
    made.close()


def page(body: bytes) -> tuple[int, dict[str, str], bytes]:
    return 200, {"ETag": f'"{blake3(body).hexdigest()}"'}, body


def test_pages_are_fetched_on_one_connection_and_counted(url: str, scenario: HttpScenario) -> None:
    Site.answers.update({"/a": page(b"one"), "/b%20%C3%A4": page(b"three")})
    done = scenario.perform(["/a", "/b ä"])
    assert (done.pages, done.bytes) == (2, 8)
    assert len({port for _, _, port in Site.seen}) == 1
    assert scenario.served == {url.removeprefix("http://"): 2}


def test_token_is_not_forwarded_on_a_redirect_to_another_host(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DWS_TOKEN", "secret")
    there = f"{url.replace('127.0.0.1', 'localhost')}/there"
    Site.answers.update({"/a": (307, {"Location": there}, b""), "/there": page(b"page")})
    scenario = HttpScenario(Work(Plan(), 0, "", 30.0, ["/a"] * 10, [], "", url), 0, {})
    assert scenario.perform(["/a"]).bytes == 4
    assert Site.tokens == ["Bearer secret", None]
    scenario.close()


def test_redirect_is_followed_and_the_page_is_counted_for_its_server(url: str) -> None:
    netloc = url.replace("http://127.0.0.1", "localhost")
    Site.answers.update({"/a": (307, {"Location": f"http://{netloc}/there"}, b""), "/there": page(b"page")})
    scenario = HttpScenario(Work(Plan(), 0, "", 30.0, ["/a"] * 10, [], "", url), 0, {netloc: "web-1"})
    assert scenario.perform(["/a"]).bytes == 4
    assert scenario.served == {"web-1": 1}
    scenario.close()


def test_redirect_loop_fails_after_five_redirects(scenario: HttpScenario) -> None:
    Site.answers["/a"] = (302, {"Location": "/a"}, b"")
    with pytest.raises(HttpError, match="more than 5 redirects") as failed:
        scenario.perform(["/a"])
    assert failed.value.kind == "HTTP 302"


@pytest.mark.parametrize("status", [204, 404, 503])
def test_error_status_raises_with_the_status_as_the_failure_kind(scenario: HttpScenario, status: int) -> None:
    Site.answers["/a"] = (status, {}, b"")
    if status == 204:
        assert scenario.perform(["/a"]).bytes == 0
        return
    with pytest.raises(HttpError, match=f"/a: the response status was {status}") as failed:
        scenario.perform(["/a"])
    assert failed.value.kind == f"HTTP {status}"


def test_digest_mismatch_raises_an_integrity_error(scenario: HttpScenario) -> None:
    Site.answers["/a"] = (200, page(b"right")[1], b"wrong")
    with pytest.raises(IntegrityError, match="/a"):
        scenario.perform(["/a"])


def test_an_upload_puts_each_page(scenario: HttpScenario) -> None:
    done = scenario.perform({"/load/x": b"12", "/load/y": b"345"})
    assert (done.pages, done.bytes) == (2, 5)
    assert [(method, path) for method, path, _ in Site.seen] == [("PUT", "/load/x"), ("PUT", "/load/y")]
    assert Site.answers["/load/y"][2] == b"345"


def test_a_connection_that_was_closed_while_idle_is_opened_again(scenario: HttpScenario) -> None:
    Site.answers["/a"] = page(b"one")
    Site.closes = True
    for _ in range(3):
        assert scenario.perform(["/a"]).bytes == 3
    assert len({port for _, _, port in Site.seen}) == 3


def test_server_names_are_read_from_the_gateway_status(url: str) -> None:
    assert servers_behind(url, 2.0) == {}
    servers = [{"name": "web-1", "http_endpoint": "http://127.0.0.1:81"}]
    status = json.dumps({"cluster": {"servers": servers}}).encode()
    Site.answers["/_dws/status"] = (200, {}, status)
    assert servers_behind(url, 2.0) == {"127.0.0.1:81": "web-1"}
    Site.answers["/_dws/status"] = (200, {}, b"[]")
    assert servers_behind(url, 2.0) == {}


def test_http_survey_with_listed_names_needs_no_balancer(url: str) -> None:
    site = survey("tcp://127.0.0.1:9", Plan(), ["/b", "/a", "/b"], 1.0, http=url)
    assert (site.servers, site.names) == ([], ["/b", "/a"])


def test_survey_reports_an_unreachable_url() -> None:
    with pytest.raises(RunError, match=r"no response from http://127\.0\.0\.1:9") as failed:
        survey("tcp://127.0.0.1:9", Plan(), ["/a"], 1.0, http="http://127.0.0.1:9")
    assert failed.value.unreachable


@pytest.mark.parametrize(
    "wrong",
    ["", "nonsense", "ftp://a", "http://", "http://a:0", "http://a:x", "http://a:99999", "http://a/?x=1"],
)
def test_check_url_refuses_invalid_urls(wrong: str) -> None:
    with pytest.raises(PlanError, match="invalid URL"):
        check_url(wrong)


def test_check_url_keeps_the_path_and_strips_the_trailing_slash() -> None:
    assert check_url("http://host:80/site/") == "http://host:80/site"


def test_silent_server_times_out() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent, pytest.raises(TimeoutError, match="GET /a"):
        Links(0.05).ask("GET", f"http://127.0.0.1:{silent.getsockname()[1]}/a")


def test_redirect_keeps_its_query(scenario: HttpScenario) -> None:
    Site.answers["/a"] = (302, {"Location": "/b?ticket=1"}, b"")
    Site.answers["/b?ticket=1"] = page(bytes(3_000_000))
    assert scenario.perform(["/a"]).bytes == 3_000_000


def test_connections_are_bounded(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("loadgen.http_connections._CONNECTIONS_MAX", 1)
    Site.answers["/a"] = page(b"one")
    links = Links(2.0)
    for host in ("127.0.0.1", "localhost"):
        assert links.ask("GET", url.replace("127.0.0.1", host) + "/a")[0] == 200
        assert len(links._links) == 1
    links.close()
