"""What HTTP clients may do wrong, or do on purpose, to a gateway and to servers' endpoints: each gets the
right status and no more, nothing stays behind, and others are served meanwhile."""

import http.client
import itertools
import random
import selectors
import socket
import time
from collections.abc import Iterator
from urllib.parse import urlsplit

import psutil
import pytest

from dws.protocol.limits import CHUNK_BYTES, MIB
from dws.web.server.interfaces import IDLE_S
from tests.support.launcher.launch import Cluster, SupervisedCluster, launch
from tests.support.launcher.supervised import ROOT
from tests.support.waiting import WITHIN_S, until
from tests.web.sites.client import ask
from tests.web.sites.clusters import staged_bytes

pytestmark = pytest.mark.slow

PAGE = b"<h1>hello</h1>\n"
LARGE = random.Random(1).randbytes(24 * CHUNK_BYTES + 7)
_FEW = 6
_UPLOAD_THREADS = 16
#: Small enough that the tests' own limit of open files does not matter.
SLOW_CONNECTIONS = 1_000
#: The least time after which a server lets go of a client that is too slow: who is served sooner did not wait
#: for one.
LET_GO_S = 10.0


class Place:
    """A gateway or an endpoint: where it listens and the process behind it."""

    def __init__(self, url: str, process: psutil.Process) -> None:
        parts = urlsplit(url)
        assert parts.hostname is not None
        self.address = (parts.hostname, parts.port or 80)
        self.process = process

    def connect(self, timeout_s: float = WITHIN_S) -> socket.socket:
        return socket.create_connection(self.address, timeout_s)

    def raw(self, request: bytes, timeout_s: float = WITHIN_S) -> tuple[int, dict[str, str], bytes]:
        """The answer to these bytes: status (0: closed without one), headers, body."""
        with self.connect(timeout_s) as connection:
            connection.sendall(request)
            response = http.client.HTTPResponse(
                connection, method=request.split(b" ", 1)[0].decode("latin-1")
            )
            try:
                response.begin()
                body = response.read()
            except (http.client.BadStatusLine, ConnectionError):
                return 0, {}, b""
            headers = {key.lower(): value for key, value in response.getheaders()}
            return response.status, headers, body

    def ask(self, method: str, path: str, **headers: str) -> tuple[int, dict[str, str], bytes]:
        lines = [f"{method} {path} HTTP/1.1", "Host: here", "Connection: close"]
        lines += [f"{key.replace('_', '-')}: {value}" for key, value in headers.items()]
        return self.raw("\r\n".join([*lines, "", ""]).encode())

    def clients(self) -> int:
        """Connections that clients have, or have left and it has not."""
        found = self.process.net_connections("tcp")
        return sum(each.laddr.port == self.address[1] and bool(each.raddr) for each in found)

    def descriptors(self) -> int:
        return self.process.num_fds()


class Site:
    """A cluster with a small and a large page."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        processes = _processes_by_port(cluster.process.pid)
        endpoints = cluster.http_endpoints()
        cluster.admin.put({"/page.html": PAGE})
        cluster.admin.put({"/large.bin": LARGE})
        self.gateway = Place(cluster.gateway, processes[urlsplit(cluster.gateway).port or 0])
        self.endpoints = {
            name: Place(url, processes[urlsplit(url).port or 0]) for name, url in endpoints.items()
        }
        self.endpoint = self.endpoints["web-1"]

    @property
    def places(self) -> list[Place]:
        return [self.gateway, *self.endpoints.values()]

    def check_serves(self, within_s: float = WITHIN_S) -> None:
        """An ordinary client gets the page, by the gateway and the server that it names, in time."""
        began = time.monotonic()
        status, headers, _ = self.gateway.ask("GET", "/page.html")
        assert status == 302
        assert ask(headers["location"])[::2] == (200, PAGE)
        assert time.monotonic() - began < within_s


def _processes_by_port(pid: int) -> dict[int, psutil.Process]:
    found = {}
    for process in psutil.Process(pid).children(recursive=True):
        for connection in process.net_connections("tcp"):
            if connection.status == psutil.CONN_LISTEN:
                found[connection.laddr.port] = process
    return found


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    data = tmp_path_factory.mktemp("bad") / "data"
    with launch(data, "--listings", layout=SupervisedCluster) as cluster:
        yield Site(cluster)


@pytest.fixture(autouse=True)
def all_is_well_afterwards(site: Site) -> Iterator[None]:
    yield
    site.check_serves()
    for place in site.places:
        assert place.process.is_running()
    until(lambda: not staged_bytes(site.cluster), "nothing is staged")


@pytest.fixture(params=["gateway", "endpoint"])
def place(request: pytest.FixtureRequest, site: Site) -> Place:
    chosen: Place = getattr(site, request.param)
    return chosen


def check_plain(body: bytes) -> None:
    """Nothing of the program's inside."""
    for mark in (b"Traceback", b'File "', b".py", str(ROOT).encode(), b"site-packages"):
        assert mark not in body, body


# -- names


#: How a path is no name → the status, whatever the method.
NO_NAMES = {
    "/a%00.html": 400,
    "/a%0d%0aX-Evil:%20yes/b": 400,
    "/%ff%fe": 400,
    "/%c0%ae%c0%ae/etc/passwd": 400,
    "/" + "x" * 1024: 414,
    "/" + "x" * 20_000: 414,
}

#: Decoded once and resolved these are names that a page could have, and none has.
NAMES = [
    "/../etc/passwd",
    "/%2e%2e/etc/passwd",
    "/a/..%2f..%2fetc/passwd",
    "//etc/passwd",
    "/" + "%2e%2e/" * 2_000 + "etc/passwd",
    "/%252e%252e/etc/passwd",
    "/..%5c..%5cwindows",
    "/%252fetc%252fpasswd",
]


@pytest.mark.parametrize("method", ["GET", "HEAD", "PUT", "DELETE"])
def test_invalid_page_names_return_400_or_414(place: Place, method: str) -> None:
    headers = {"Content_Length": "0"} if method == "PUT" else {}
    for path, wanted in NO_NAMES.items():
        status, fields, body = place.ask(method, path, **headers)
        assert status == wanted, path[:100]
        assert "x-evil" not in fields
        check_plain(body)


def test_gateway_and_web_servers_all_serve_folder_listings(site: Site) -> None:
    site.cluster.admin.put({"/files/a.txt": b"a"})
    for server in site.places:
        assert b'href="./a.txt"' in server.ask("GET", "/files/")[2]


def test_path_traversal_attempts_return_404(place: Place) -> None:
    for path in NAMES:
        status, _, body = place.ask("GET", path)
        assert status == 404, path[:100]
        assert b"root:" not in body
        check_plain(body)


def test_unusual_request_targets_cause_no_server_error_or_open_redirect(place: Place) -> None:
    for target in (
        b"*",
        b"page.html",
        b"http://other.example/page.html",
        b"/page.html#x",
        b"/?%00",
        b"/\xff",
    ):
        status, fields, body = place.raw(
            b"GET " + target + b" HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"
        )
        assert status in (0, 200, 302, 400, 404), target
        assert "other.example" not in fields.get("location", "")
        check_plain(body)


QUERIES = [
    "v=", "v=x", "v=1", "v=-1.1", "v=99999999999999999999.1", "v=1.1&v=2.2", "v=0.0", "v=1.%00",
    "not=x", "not=-1", "not=" + "1," * 500, "v=1.1&not=99999999", "&&&===",
]  # fmt: skip


def test_meaningless_query_strings_cause_no_internal_error(place: Place) -> None:
    for query in QUERIES:
        status, _, body = place.ask("GET", f"/page.html?{query}")
        assert status in (200, 302, 400, 404, 503), query[:100]
        check_plain(body)


# -- heads


@pytest.mark.parametrize("method", ["POST", "PATCH", "TRACE", "PROPFIND", "BREW", "get"])
def test_unsupported_methods_are_refused_with_an_allow_header(place: Place, method: str) -> None:
    status, fields, body = place.ask(method, "/page.html", Content_Length="0")
    assert status in (405, 501)
    assert "GET" in fields["allow"]
    check_plain(body)


@pytest.mark.parametrize(
    "request_bytes",
    [
        b"\r\n\r\n\r\n",
        b"nonsense\r\n\r\n",
        b"GET\r\n\r\n",
        b"GET / HTTP/9.9\r\n\r\n",
        b"GET / HTTP/1.1\r\n\r\n\0\0\0",
        b"GET / HTTP/1.1\nHost: x\n\n",
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + bytes(50),
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost: x\r\n folded: y\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost : x\r\n\r\n",
        b"PUT /x HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\nab",
        b"PUT /x HTTP/1.1\r\nHost: x\r\nContent-Length: -5\r\n\r\nab",
        b"PUT /x HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n",
        b"PUT /x HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: nonsense\r\n\r\nab",
        b"\xff" * 5_000 + b"\r\n\r\n",
    ],
)
def test_malformed_requests_reveal_no_server_internals(place: Place, request_bytes: bytes) -> None:
    with place.connect() as connection:
        connection.sendall(request_bytes)
        connection.shutdown(socket.SHUT_WR)
        answer = _read_all(connection)
    assert answer == b"" or answer.startswith((b"HTTP/1.1 ", b"HTTP/1.0 "))
    check_plain(answer)


def test_request_smuggling_attempt_reveals_no_server_internals(place: Place) -> None:
    """Both lengths: whoever believes the other one than we do would see a second request."""
    smuggled = b"GET /smuggled HTTP/1.1\r\nHost: x\r\n\r\n"
    head = b"PUT /x HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n"
    with place.connect(5.0) as connection:
        connection.sendall(head % (5 + len(smuggled)) + smuggled)
        connection.shutdown(socket.SHUT_WR)
        answer = _read_all(connection)
    check_plain(answer)


def test_oversized_request_headers_are_refused(place: Place) -> None:
    many = "".join(f"X-{number}: y\r\n" for number in range(5_000))
    for head in (f"X: {'y' * 200_000}\r\n", many, f"Cookie: {'a=b; ' * 100_000}\r\n"):
        try:
            status, _, body = place.raw(f"GET /page.html HTTP/1.1\r\nHost: x\r\n{head}\r\n".encode())
        except ConnectionError:
            continue  # it had enough before it had all
        assert status in (0, 400, 413, 431)
        check_plain(body)


@pytest.mark.parametrize(
    ("value", "status"),
    [
        ("bytes=0-0", 206),
        ("bytes=-1", 206),
        (f"bytes=5-{10**40}", 206),
        (f"bytes={10**40}-", 416),
        ("bytes=99999999999-", 416),
        ("bytes=-0", 416),
        ("bytes=9-3", 200),
        ("bytes=x-y", 200),
        ("bytes=", 200),
        ("bytes=--1", 200),
        ("lines=1-2", 200),
        ("bytes=0-1\xb2", 200),
        ("bytes=" + ",".join(f"{n}-{n}" for n in range(1000)), 200),
        ("bytes=" + "0-," * 5_000, 200),
    ],
)
@pytest.mark.parametrize("name", ["/page.html", "/large.bin"])
def test_extreme_or_malformed_ranges_get_a_valid_response(
    site: Site, name: str, value: str, status: int
) -> None:
    found, fields, body = site.endpoint.ask("GET", name, Range=value)
    # What is no range, or too many of them, may be refused too.
    allowed = {status} if status == 206 else {200, 400, 416}
    assert found in allowed
    whole = PAGE if name == "/page.html" else LARGE
    if found == 206:
        assert len(body) < len(whole)
        assert fields["content-range"].endswith(f"/{len(whole)}")
    elif found == 200:
        assert body == whole
    else:
        check_plain(body)


def test_malformed_conditional_headers_cause_no_server_error(site: Site) -> None:
    for key in ("If_Match", "If_None_Match", "If_Range", "If_Modified_Since", "If_Unmodified_Since"):
        for value in ('"', "W/", "x" * 3_000, "Thu, 99 Foo 99999 99:99:99 GMT", '"\xff"', ",,,,"):
            status, _, body = site.endpoint.ask("GET", "/page.html", **{key: value})
            assert status in (200, 304, 400, 412), (key, value)
            check_plain(body)


def test_non_ascii_header_values_cause_no_server_error(place: Place) -> None:
    names = "Accept Accept-Encoding Authorization Cache-Control Content-Encoding Content-Type Expect If-Match"
    names += " If-None-Match If-Modified-Since If-Unmodified-Since If-Range Origin Range Sec-Fetch-Site"
    for name, start in itertools.product(names.split(), ["GET /page.html", "PUT /fields"]):
        for value in ("Basic \xff", "http://\xe4\x85", "gzip;q=\xb2, max-age=\xb2"):
            head = f"{start} HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\n{name}: {value}\r\n\r\n"
            assert 200 <= place.raw(head.encode("latin-1"))[0] < 500, head


# -- clients that go, or stay


def test_get_request_with_a_body_causes_no_server_error(place: Place) -> None:
    status, _, body = place.raw(
        b"GET /page.html HTTP/1.1\r\nHost: x\r\nContent-Length: 100000\r\n\r\n" + bytes(1000)
    )
    assert status in (0, 200, 302, 400)
    check_plain(body)


def test_bytes_beyond_the_content_length_are_not_stored(site: Site) -> None:
    with site.endpoint.connect() as connection:
        connection.sendall(b"PUT /longer HTTP/1.1\r\nHost: x\r\nContent-Length: 3\r\n\r\nabcdefgh\r\n\r\n")
        answer = _read_all(connection)
    assert answer.startswith(b"HTTP/1.1 201")
    assert site.cluster.admin.get("/longer") == b"abc"


@pytest.mark.parametrize("size", [10, 12 * MIB], ids=["small", "large"])
def test_disconnects_during_uploads_store_nothing_and_leak_nothing(
    site: Site, size: int, is_release_run: bool
) -> None:
    large_count = 8 if is_release_run else 2
    places = list(site.endpoints.values())
    before = [place.descriptors() for place in places]
    for place in places:
        for number in range(60 if size < MIB else large_count):
            with place.connect() as connection:
                connection.sendall(
                    b"PUT /vanished-%d HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n" % (number, size + 1)
                )
                connection.sendall(bytes(size))
                if number % 2:
                    _reset(connection)
    until(lambda: not staged_bytes(site.cluster), "nothing is staged")
    until(lambda: not site.cluster.status().open_batches, "no batch is open")
    assert not any(record.name.startswith("/vanished") for record in site.cluster.admin.list("/vanished"))
    # Each of the threads that puts stream in keeps its connections to the cluster.
    _until_let_go(places, before, _FEW if size < MIB else _UPLOAD_THREADS * 6)


def test_disconnects_during_downloads_leak_no_file_descriptors(site: Site) -> None:
    places = [site.endpoint]
    request = b"GET /large.bin HTTP/1.1\r\nHost: x\r\n\r\n"
    with site.endpoint.connect() as connection:
        connection.sendall(request)
        assert connection.recv(1000).startswith(b"HTTP/1.1 200")
    before = [place.descriptors() for place in places]
    for number in range(40):
        with site.endpoint.connect() as connection:
            connection.sendall(request)
            connection.recv(1000)
            if number % 2:
                _reset(connection)
    _until_let_go(places, before)


def test_thousand_slow_connections_do_not_block_other_clients(site: Site) -> None:
    """Heads that trickle, bodies that trickle, readers that do not read, and those that say nothing."""
    before = [place.descriptors() for place in site.places]
    starts = [
        b"GET /page.html HTTP/1.1\r\nHost: x\r\nX-Slow: ",
        b"PUT /slow-%d HTTP/1.1\r\nHost: x\r\nContent-Length: 100000\r\n\r\nx",
        b"PUT /slow-%d HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n1000\r\nx",
        b"GET /large.bin HTTP/1.1\r\nHost: x\r\n\r\n",
        b"",
    ]
    slow: list[tuple[socket.socket, bool]] = []
    worst_s = 0.0
    try:
        for number in range(SLOW_CONNECTIONS):
            # Some at the gateway, most at a server.
            connection = (site.gateway if number % 4 == 0 else site.endpoint).connect()
            start = starts[number % len(starts)]
            connection.sendall(start % number if b"%d" in start else start)
            connection.setblocking(False)
            slow.append((connection, number % len(starts) < 3))
        connected = time.monotonic()
        for round_number in itertools.count():
            for connection, trickles in slow:
                if trickles:
                    try:
                        connection.send(b"x")
                    except OSError:
                        pass  # let go, as it should be
            began = time.monotonic()
            site.check_serves(LET_GO_S)
            name = f"/meanwhile-{round_number}"
            status, _, body = site.endpoint.raw(
                f"PUT {name} HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\nok".encode()
            )
            assert status == 201, body
            worst_s = max(worst_s, time.monotonic() - began)
            # Heads that do not end are let go after a while, by themselves.
            if _closed(slow[0][0]):
                break
            assert time.monotonic() - connected < IDLE_S + 50.0, "a head that trickles is not given up"
            time.sleep(0.5)
        print(f"slowest page and upload beside {SLOW_CONNECTIONS} slow connections: {worst_s * 1000:.0f} ms")
    finally:
        for connection, _ in slow:
            connection.close()
    _until_let_go(site.places, before, _UPLOAD_THREADS * 6)
    until(lambda: not staged_bytes(site.cluster), "nothing is staged")
    assert site.cluster.status().open_batches == 0


# -- helpers


def _read_all(connection: socket.socket) -> bytes:
    parts = []
    try:
        while part := connection.recv(65_536):
            parts.append(part)
    except (ConnectionError, TimeoutError):
        pass
    return b"".join(parts)


def _reset(connection: socket.socket) -> None:
    """Its end is no ordinary one: the other side gets an error."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\x01\0\0\0\0\0\0\0")


def _closed(connection: socket.socket) -> bool:
    with selectors.DefaultSelector() as selector:
        selector.register(connection, selectors.EVENT_READ)
        if not selector.select(0):
            return False
    try:
        while data := connection.recv(65_536):
            del data
    except BlockingIOError:
        return False
    except OSError:
        return True
    return True


def _until_let_go(places: list[Place], before: list[int], more: int = _FEW) -> None:
    """Until no client's connection is left, and hardly a descriptor more than before."""
    until(lambda: not any(place.clients() for place in places), "no client is connected")

    def settled() -> bool:
        return all(place.descriptors() <= known + more for place, known in zip(places, before, strict=True))

    until(settled, f"hardly more descriptors than {before}")
