"""The gateway as a process, in front of a balancer that answers what the test says."""

import http.client
import json
import socket
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import zmq

from dws.protocol import messages
from dws.protocol.messages import (
    Apps,
    AppsAre,
    Because,
    Choice,
    ClusterStatus,
    Error,
    Later,
    Locate,
    Located,
    Ping,
    Pong,
    Record,
    ServerRef,
    ServerStatus,
    Status,
    Why,
)  # fmt: skip
from dws.protocol.names import make_version
from dws.runtime.processes import Backoff, NodeProcess
from dws.web.base.content.builtin_pages import code, not_found
from patterns.request_reply import Replier
from tests.support.waiting import WITHIN_S, until
from tests.web.sites.client import ask

VERSION = make_version(3, 17)
DIGEST = bytes(32)


def server(
    number: int, *, state: str = "alive", http_endpoint: str | None = None, load: float = 1.0
) -> ServerStatus:
    figures: dict[str, Any] = dict.fromkeys(ServerStatus.__struct_fields__, 0)
    place = f"http://web-{number}.test:80" if http_endpoint is None else http_endpoint
    text = {"name": f"web-{number}", "state": state, "endpoint": f"tcp://web-{number}.test:1", "note": ""}
    figures["draining"] = figures["disk_full"] = False
    figures["place"] = f"web-{number}.test"
    figures["dws_version"] = ""
    return ServerStatus(**(figures | text | {"number": number, "http_endpoint": place, "upload_load": load}))


class FakeBalancer:
    """A ROUTER in a thread. `pages`: name → holders, best first."""

    def __init__(self) -> None:
        self.pages: dict[str, list[int]] = {"/page": [1, 2]}
        self.http = {1: "http://web-1.test:80", 2: "http://web-2.test:80"}
        self.private: list[str] = []
        self.table = 7
        self.later: Later | None = None
        self.servers = [server(1), server(2)]
        self.silent = False
        self.answering = threading.Lock()
        """Whoever holds it keeps all requests waiting."""
        self.located: list[Locate] = []
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._socket = self._context.socket(zmq.ROUTER)
        self._socket.setsockopt(zmq.LINGER, 0)
        self.port = self._socket.bind_to_random_port("tcp://127.0.0.1")
        self._replier: Replier[bytes] = Replier(b"c" * 16)
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self) -> None:
        while not self._ended.is_set():
            if self._socket.poll(20):
                with self.answering:
                    self._reply()
        self._socket.close(0)
        self._context.term()

    def _reply(self) -> None:
        peer, frame = self._socket.recv_multipart()
        if not self.silent:
            reply = self._answer(messages.decode_client_request(self._replier.receive(frame)))
            self._socket.send_multipart([peer, self._replier.reply(frame, messages.encode(reply))])

    def _answer(self, asked: Any) -> Any:
        match asked:
            case Locate():
                return self._locate(asked)
            case Apps():
                return AppsAre(table=1, apps=[])
            case Ping():
                return Pong("balancer", 0, 3)
            case Status():
                pages = len(self.pages)
                return ClusterStatus(
                    b"c" * 16, 3, 0, "least-load", 2, pages, 0, [0] * 4, 0, 0, 1.0, 0, self.servers, {}
                )  # fmt: skip
            case Why():
                held = asked.name in self.pages
                choice = Choice("web-1", "alive", True, 0.001, 1.0, 0.001, 0.0, 0.0, 0.001, 1, "eligible")
                return Because("least-load", VERSION if held else 0, "web-1" if held else "", [choice])
        return Error("bad-request", "not in this test")

    def _locate(self, asked: Locate) -> Located:
        self.located.append(asked)
        found = [self._page(name) for name in asked.names]
        refs = [ServerRef(n, f"web-{n}", f"tcp://web-{n}.test:1", 1, url) for n, url in self.http.items()]
        later = [self.later] if self.later else []
        names = (name for name in asked.names if name in self.pages)
        records = [Record(name, VERSION, bytes(16), 5, DIGEST, b"", "text/html", 0.0, 1) for name in names]
        if asked.table == self.table:
            return Located(3, self.table, None, found, later, records=records)
        return Located(3, self.table, refs, found, later, records=records, private_only=self.private)

    def _page(self, name: str) -> Any:
        holders = self.pages.get(name)
        return None if holders is None else (VERSION, 5, DIGEST, b"", holders)

    def close(self) -> None:
        self._ended.set()
        self._thread.join()


class Site:
    """A gateway, and what it answers."""

    def __init__(self, port: int, balancer: FakeBalancer) -> None:
        self.port = port
        self.balancer = balancer

    def ask(
        self, target: str, method: str = "GET", **headers: str
    ) -> tuple[int, http.client.HTTPMessage, str]:
        status, fields, body = ask(f"http://127.0.0.1:{self.port}{target}", method, **headers)
        return status, fields, body.decode()

    def status(self, target: str, method: str = "GET") -> int:
        return self.ask(target, method)[0]

    def location(self, target: str, method: str = "GET", status: int = 302) -> str:
        answered, headers, body = self.ask(target, method, origin="http://localhost:5173")
        assert (answered, body) == (status, "")
        assert headers["cache-control"] == "no-store"
        assert headers["access-control-allow-origin"] == "*"
        return headers["location"]


@pytest.fixture
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    """Each test has its own gateway, because a gateway avoids the servers that it has failed to read from."""
    directory = tmp_path_factory.mktemp("gateway")
    balancer = FakeBalancer()
    node = started(directory, balancer)
    yield Site(int(node.endpoint.rpartition(":")[2]), balancer)
    node.terminate()
    assert node.wait(time.monotonic() + WITHIN_S), "it ends by itself"
    assert not (directory / "g/node.json").exists()
    assert "Traceback" not in node.log.read_text()
    balancer.close()


def started(directory: Path, balancer: FakeBalancer, port: int = 0) -> NodeProcess:
    flags = ["--balancer", f"tcp://127.0.0.1:{balancer.port}"]
    arguments = ["gateway", *flags, "--port", str(port), "--data", str(directory / "g")]
    node = NodeProcess("gateway", "gateway", arguments, directory / "g", directory / "log", Backoff())
    node.start()
    until(lambda: node.announced() or node.exit_code() is not None, "it listens or has ended")
    return node


# Pages


@pytest.mark.parametrize("method", ["GET", "HEAD"])
def test_gateway_redirects_to_the_best_holder_and_links_to_the_other(site: Site, method: str) -> None:
    assert site.location("/page", method) == "http://web-1.test:80/page"
    site.balancer.pages["/page"] = [2, 1]
    assert site.location("/page", method) == "http://web-2.test:80/page"
    assert site.ask("/page")[1]["link"] == "<http://web-1.test:80/page>; rel=duplicate"


def test_new_private_prefix_returns_403_immediately(site: Site) -> None:
    """Here to everybody: this gateway has no keys by which a token could be right."""
    site.balancer.pages |= {"/internal/a": [1], "/internal-b": [1]}
    assert site.status("/internal/a") == 302
    site.balancer.private = ["/internal/"]
    site.balancer.table += 1
    for target in ("/internal/a", "/%69nternal/a", "/x/../internal//a", "/internal", "/internal/missing"):
        status, headers, body = site.ask(target, Authorization="Bearer x")
        assert (status, "is private" in body, headers["location"]) == (403, True, None), target
    assert site.status("/internal-b") == site.status("/page") == 302
    assert site.status("/_dws/why/internal/a") == 403
    assert site.status("/_dws/why/page") == 200


def test_redirect_location_ignores_host_and_forwarding_headers(site: Site) -> None:
    for header in ("Host", "X-Forwarded-Host", "Forwarded"):
        assert "evil" not in str(site.ask("/page", **{header: "evil.test"})[1])


@pytest.mark.parametrize(
    ("target", "name", "path"),
    [
        ("/a%20b", "/a b", "/a%20b"),
        ("/%C3%BC", "/ü", "/%C3%BC"),
        ("/100%25", "/100%", "/100%25"),
        ("/%2520", "/%20", "/%2520"),
        ("/a%3Fv=1.1%23x", "/a?v=1.1#x", "/a%3Fv=1.1%23x"),
        ("/a%2Fb", "/a/b", "/a/b"),
        ("/a;b,c:d@e!f'(g)", "/a;b,c:d@e!f'(g)", "/a;b,c:d@e!f'(g)"),
        ("/%3Cb%3E%22", '/<b>"', "/%3Cb%3E%22"),
    ],
)
def test_names_are_decoded_once_and_encoded_again(site: Site, target: str, name: str, path: str) -> None:
    site.balancer.pages[name] = [1]
    assert site.location(target) == f"http://web-1.test:80{path}"


@pytest.mark.parametrize("target", ["/a%00b", "/%ff", "/%c3%28", "/a%0d%0a/b"])
@pytest.mark.parametrize("method", ["GET", "PUT", "DELETE"])
def test_invalid_page_name_returns_400_without_a_lookup(site: Site, target: str, method: str) -> None:
    status, headers, _ = site.ask(target, method)
    assert status == 400
    assert "location" not in headers
    assert {name for asked in site.balancer.located for name in asked.names} <= {"/_dws/config/"}


@pytest.mark.parametrize(
    ("target", "path"),
    [
        ("/./page", "/page"),
        ("/x/../page", "/page"),
        ("/x/%2e%2e/page", "/page"),
        ("/../../page", "/page"),
        ("//page", "/page"),
        ("/a//page", "/a/page"),
    ],
)
def test_dot_segments_are_resolved(site: Site, target: str, path: str) -> None:
    site.balancer.pages["/a/page"] = [1]
    assert site.location(target) == f"http://web-1.test:80{path}"


@pytest.mark.parametrize("target", ["//evil.test/", "/\\evil.test/", "/%5c%5cevil.test/", "//evil.test/%2e"])
def test_no_path_leads_to_another_host(site: Site, target: str) -> None:
    site.balancer.pages |= {"/evil.test/index.html": [1], "/\\\\evil.test/index.html": [1]}
    for path in (target, target.rstrip("/")):
        location = site.ask(path)[1]["location"]
        assert location is None or location.startswith(("http://web-1.test:80/", "/evil.test/", "/%5C"))


@pytest.mark.parametrize("query", ["v=1.1", "not=1", "q=a%20b&c", "?", "x=%ff#"])
def test_redirect_preserves_the_query_string(site: Site, query: str) -> None:
    kept = query.rstrip("#")
    assert site.location(f"/page?{query}") == f"http://web-1.test:80/page?{kept}"
    site.balancer.pages["/docs/index.html"] = [1]
    assert site.location(f"/docs?{query}") == f"/docs/?{kept}"


@pytest.mark.parametrize("method", ["GET", "PUT"])
def test_a_name_that_is_too_long_is_414(site: Site, method: str) -> None:
    assert site.status("/" + "a" * 1024, method) == 414
    assert site.status("/" + "%C3%BC" * 512, method) == 414
    assert site.status("/" + "a" * 60_000, method) in (414, 431)


def test_directory_path_resolves_to_its_index_page(site: Site) -> None:
    site.balancer.pages["/docs/index.html"] = [1]
    assert site.location("/docs/") == "http://web-1.test:80/docs/"
    assert site.location("/docs") == "/docs/"
    site.balancer.pages["/index.html"] = [2]
    assert site.location("/") == "http://web-2.test:80/"
    assert site.status("/docs/none/") == 404


def test_page_takes_precedence_over_a_directory_of_the_same_name(site: Site) -> None:
    site.balancer.pages |= {"/docs": [2], "/docs/index.html": [1]}
    assert site.location("/docs") == "http://web-2.test:80/docs"


def test_a_missing_page_is_a_readable_404(site: Site) -> None:
    status, headers, body = site.ask("/no%3Cscript%3E")
    assert status == 404
    assert headers["content-type"].startswith("text/html")
    assert headers["cache-control"] == "no-store"
    assert "/no&lt;script&gt;" in body
    status, headers, body = site.ask("/no", "HEAD")
    assert (status, body) == (404, "")


# Not now


def test_page_without_a_holder_returns_503_with_a_reason(site: Site) -> None:
    site.balancer.pages["/page"] = []
    for later, says in (
        (Later(0, 0.1, "web-1"), "not in sync yet"),
        (Later(0, 0.0, "web-1"), "last on web-1"),
    ):
        site.balancer.later = later
        status, headers, body = site.ask("/page")
        assert (status, headers["retry-after"], headers["cache-control"]) == (503, "1", "no-store")
        assert says in body


def test_gateway_retries_the_lookup_until_a_holder_is_in_sync(site: Site) -> None:
    """Another balancer has taken the lead a moment ago, say."""
    site.balancer.pages["/page"] = []
    site.balancer.later = Later(0, 0.01, "web-1")
    with ThreadPoolExecutor(1) as pool:
        answer = pool.submit(site.ask, "/page")
        until(lambda: len(site.balancer.located) > 3, "it asks again")
        site.balancer.pages["/page"] = [1]
        assert answer.result()[0] == 302


def test_redirect_skips_holders_without_an_http_endpoint(site: Site) -> None:
    site.balancer.http = {1: "", 2: "http://web-2.test:80"}
    site.balancer.table += 1
    status, headers, _ = site.ask("/page")
    assert (status, headers["location"]) == (302, "http://web-2.test:80/page")
    assert headers["link"] is None
    site.balancer.http = {1: "", 2: ""}
    site.balancer.table += 1
    assert site.status("/page") == 503


@pytest.mark.slow
def test_gateway_returns_503_during_a_balancer_outage_and_recovers(site: Site, tmp_path: Path) -> None:
    site.balancer.silent = True
    endpoint = f"tcp://127.0.0.1:{site.balancer.port}"
    another = started(tmp_path, site.balancer)
    try:
        asked = ("/page", "/none", "/_dws/readyz")
        with ThreadPoolExecutor(len(asked)) as pool:
            for status, headers, _ in pool.map(site.ask, asked):
                assert (status, headers["retry-after"]) == (503, "1")
        status, headers, body = site.ask("/health")
        assert (status, headers["retry-after"]) == (503, "1")
        reason = f"no answer from {endpoint} in 2 s"
        assert json.loads(body) == {"status": "unhealthy", "server": "gateway", "reason": reason}
        assert site.status("/_dws/livez") == 200
        # One that starts meanwhile says so at once.
        until(lambda: f"no answer from {endpoint}" in "\n".join(another.tail()), "it is in the log")
    finally:
        another.terminate()
        another.wait(time.monotonic() + WITHIN_S)
    site.balancer.silent = False
    assert site.status("/_dws/readyz") == 200
    assert site.location("/page").startswith("http://web-1.test")


def test_concurrent_lookups_are_sent_in_batches(site: Site) -> None:
    connections = [socket.create_connection(("127.0.0.1", site.port), WITHIN_S) for _ in range(50)]
    try:
        with site.balancer.answering:
            for each in connections:
                each.sendall(b"GET /page HTTP/1.1\r\nHost: x\r\n\r\n" * 4)
        for each in connections:
            received = b""
            while received.count(b"302 Found") < 4:
                received += each.recv(65_536)
    finally:
        for each in connections:
            each.close()
    assert sum(asked.names.count("/page") for asked in site.balancer.located) >= 200
    assert len(site.balancer.located) < 150


# Other methods


def test_root_of_an_empty_cluster_shows_upload_instructions(site: Site) -> None:
    """How many pages there are is asked for once a second at most."""
    site.balancer.pages = {}
    until(lambda: site.status("/") == 200, "it knows that there are no pages")
    assert f"curl -L -T index.html http://127.0.0.1:{site.port}/index.html" in site.ask("/")[2]
    site.balancer.pages = {"/other": [1]}
    until(lambda: site.status("/") == 404, "it knows that there is one")
    assert "1 file" in site.ask("/")[2]


@pytest.mark.parametrize("method", ["POST", "PATCH", "TRACE", "PROPFIND"])
def test_other_methods_are_405(site: Site, method: str) -> None:
    status, headers, _ = site.ask("/page", method)
    assert status == 405
    assert headers["allow"] == "GET, HEAD, PUT, DELETE, OPTIONS"


@pytest.mark.parametrize(("fields", "is_allowed"), [
    ({}, False), ({"origin": "https://other.test"}, False), ({"origin": "http://localhost.a.test"}, False),
    ({"origin": "null"}, False), ({"origin": "null", "referer": "https://other.test/"}, False),
    ({"origin": "http://["}, False), ({"origin": "http://127.0.0.1:5173"}, True),
    ({"origin": "null", "referer": "http://localhost:5173/"}, True),
])  # fmt: skip
def test_only_local_pages_can_read_a_local_cluster_without_keys(site: Site, fields, is_allowed) -> None:
    for target in ("/page", "/missing"):
        assert ("access-control-allow-origin" in site.ask(target, **fields)[1]) == is_allowed


def test_options_request_returns_204_with_cors_headers(site: Site) -> None:
    status, headers, body = site.ask("/page", "OPTIONS", origin="http://localhost:5173")
    assert (status, body) == (204, "")
    assert headers["access-control-allow-origin"] == "*"
    assert headers["access-control-allow-methods"] == "GET, HEAD"


# Its own pages


def test_health_routes_accept_get_and_head_but_refuse_put(site: Site) -> None:
    for name in ("/health", "/_dws/livez", "/_dws/readyz", "/_dws/"):
        assert site.status(name) == 200
        status, _, body = site.ask(name, "HEAD")
        assert (status, body) == (200, "")
        assert site.status(name, "PUT") == 405
    assert json.loads(site.ask("/health")[2]) == {"status": "healthy", "server": "gateway"}
    assert site.ask("/_dws/livez")[2] == "ok\n"
    assert site.status("/_dws/none") == 404
    assert site.ask("/_dws")[1]["location"] == "/_dws/"


def test_why_route_reports_the_server_chosen_for_a_page(site: Site) -> None:
    site.balancer.pages["/docs/index.html"] = [1]
    for target, name in (("/_dws/why/page", "/page"), ("/_dws/why/docs/", "/docs/index.html")):
        told = json.loads(site.ask(target)[2])
        assert (told["name"], told["chosen"], told["version"]) == (name, "web-1", "3.17")
        assert told["choices"][0]["server"] == "web-1"
    assert site.status("/_dws/why/none") == 404
    assert site.status("/_dws/why/%00") == 400
    assert site.status("/_dws/why/" + "a" * 1500) == 414


def test_gateway_exits_with_a_one_line_error_if_its_port_is_in_use(site: Site, tmp_path: Path) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        node = started(tmp_path, site.balancer, port=taken.getsockname()[1])
    assert node.exit_code() == 1
    said = node.log.read_text()
    assert len(said.splitlines()) == 1
    assert "is already in use" in said
    node.wait(time.monotonic())


# Without a process


def test_error_page_escapes_and_truncates_names() -> None:
    assert code("<a>\u202e") == "<code>&lt;a&gt;\\u202e</code>"
    assert len(not_found("/" + "x" * 9000)) < 2000


def test_no_page_is_shown_while_its_passwords_cannot_be_read(site: Site) -> None:
    site.balancer.pages["/a/page"] = [1]
    assert site.ask("/a/page")[0] == 302
    site.balancer.pages["/a/_headers"] = []
    assert [site.ask(path)[0] for path in ("/a/page", "/page")] == [503, 302]
