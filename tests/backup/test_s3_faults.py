"""The S3 store behind a proxy that injects faults into its requests to a real MinIO."""

import os
import socket
import ssl
import threading
from collections import deque
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from msgspec.structs import replace

from dws.backup.stores.interface import StoreDenied, StoreError, StoreFull
from dws.backup.stores.s3 import S3Store
from dws.backup.stores.s3_access import S3Location
from dws.backup.stores.s3_client import RetryPolicy
from loadgen.bench.self_signed import self_signed
from tests.minio_server import S3Server

pytestmark = pytest.mark.slow

QUICK = RetryPolicy(attempts=3, first_delay_s=0.001)
DATA = os.urandom(300_000)
#: The name of a fault in transit, or the status and the body of a made-up response.
Fault = str | tuple[int, str]


def error(status: int, code: str, message: str = "") -> Fault:
    return status, f"<Error><Code>{code}</Code><Message>{message}</Message></Error>"


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: "Proxy"

    def forward(self) -> None:
        self.close_connection = True
        self.server.header_names.append({name.lower() for name in self.headers})
        fault = self.server.faults.popleft() if self.server.faults else ""
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if isinstance(fault, tuple):
            self.respond(fault[0], [("Content-Length", str(len(fault[1])))], fault[1].encode())
            return
        with closing(HTTPConnection(self.server.minio.access.endpoint.removeprefix("http://"))) as upstream:
            upstream.request(self.command, self.path, body[::-1] if fault == "damage" else body, self.headers)
            response = upstream.getresponse()
            body = response.read()
        if fault != "drop":
            self.respond(response.status, response.getheaders(), body[:-9] if fault == "truncate" else body)

    do_GET = do_PUT = do_POST = forward

    def respond(self, status: int, headers: list[tuple[str, str]], body: bytes) -> None:
        self.send_response_only(status)
        for name, value in (*headers, ("Connection", "close")):
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)


class Proxy(ThreadingHTTPServer):
    """Applies one of `faults` to each request, until none is left."""

    daemon_threads = False

    def __init__(self, minio: S3Server) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.minio = minio
        self.location = S3Location(minio.bucket(), "backups")
        self.faults: deque[Fault] = deque()
        self.header_names: list[set[str]] = []

    @contextmanager
    def running(self) -> Iterator[None]:
        thread = threading.Thread(target=self.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield
        finally:
            self.shutdown()
            thread.join()

    def store(self, retries: RetryPolicy = QUICK, **changes: str) -> closing[S3Store]:
        access = replace(self.minio.access, **{"endpoint": f"http://127.0.0.1:{self.server_port}"} | changes)
        return closing(S3Store(self.location, access, retries=retries))


@pytest.fixture
def proxy(minio: S3Server) -> Iterator[Proxy]:
    with Proxy(minio) as proxy, proxy.running():
        yield proxy


@pytest.fixture
def store(proxy: Proxy) -> Iterator[S3Store]:
    with proxy.store() as store:
        yield store


def test_transient_faults_are_retried(proxy: Proxy, store: S3Store) -> None:
    proxy.faults += ["damage", error(503, "SlowDown")]
    store.put("pack", DATA)
    proxy.faults += ["truncate", "drop"]
    assert store.get("pack", 5) == DATA[5:]
    proxy.faults += ["truncate", (502, "<html><body>Bad Gateway<hr></body></html>")]
    assert [it.name for it in store.list()] == ["pack"]
    proxy.faults += [(200, "<DeleteResult><Error><Code>InternalError</Code></Error></DeleteResult>"), "drop"]
    store.delete(["pack"])
    assert len(proxy.header_names) == 12
    assert list(store.list()) == []


def test_persistent_faults_raise_their_cause_after_bounded_attempts(proxy: Proxy, store: S3Store) -> None:
    store.put("pack", DATA)
    for fault, cause, attempts in (
        (error(507, "XMinioStorageFull"), "store is full", 1),
        (error(403, "QuotaExceeded"), "store is full", 1),
        (error(403, "AccessDenied", "Forbidden: Bucket size quota is reached"), "store is full", 1),
        (error(400, "ExpiredToken"), "credentials have expired", 1),
        (error(403, "RequestTimeTooSkewed"), "clocks", 1),
        (error(403, "InvalidObjectState"), "archived", 1),
        (error(400, "Novel", "two\nlines"), "refused.*Novel: two lines", 1),
        ((404, "page not found"), "not from an S3 API", 1),
        ((413, ""), "too large", 1),
        (error(503, "SlowDown"), "throttling", 3),
        ((429, ""), "throttling", 3),
        (error(500, "InternalError"), "internal error", 3),
        ("truncate", "connection to the store broke", 3),
    ):
        proxy.faults = deque([fault] * 9)
        with pytest.raises(StoreError, match=f"cannot read {store.location}/pack at http.*{cause}") as caught:
            store.get("pack")
        kind = StoreFull if cause == "store is full" else StoreError
        assert (type(caught.value), 9 - len(proxy.faults)) == (kind, attempts), fault


def test_bad_listing_is_never_taken_for_a_complete_one(proxy: Proxy, store: S3Store) -> None:
    for body in (
        "",
        "<html><p>Sign in</p></html>",
        "<!doctype html>",
        "<a><IsTruncated>true</IsTruncated></a>",
    ):
        proxy.faults = deque([(200, body)] * 9)
        with pytest.raises(StoreError, match="cannot list"):
            list(store.list())


def test_refused_deletion_is_an_error(proxy: Proxy, store: S3Store) -> None:
    proxy.faults += [(200, "<DeleteResult><Error><Code>AccessDenied</Code></Error></DeleteResult>")]
    with pytest.raises(StoreDenied, match="cannot delete"):
        store.delete(["pack"])


def test_store_needs_neither_new_checksums_nor_object_lock(proxy: Proxy, store: S3Store) -> None:
    store.put("pack", DATA)
    store.delete(["pack"])
    for names in proxy.header_names:
        assert "content-md5" in names and not any("checksum" in name for name in names)
    proxy.faults += [error(501, "NotImplemented"), error(403, "AccessDenied")]
    assert store.default_retention() is None
    with pytest.raises(StoreDenied):
        store.default_retention()


def test_unreachable_or_slow_store_raises_an_error_with_the_cause(proxy: Proxy) -> None:
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{silent.getsockname()[1]}"
        with proxy.store(QUICK._replace(timeout_s=0.1), endpoint=url) as store:
            with pytest.raises(StoreError, match="after 3 attempts: the store is unreachable"):
                store.get("pack")
            silent.listen()
            with pytest.raises(StoreError, match="too slow"):
                store.get("pack")
    with proxy.store(QUICK._replace(download_s=0, retry_for_s=0)) as store:
        proxy.faults += [(200, "data")]
        with pytest.raises(StoreError, match="too slow"):
            store.get("pack")


def test_tls_trust_uses_the_given_ca_and_ignores_the_environment(
    minio: S3Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    certificate, key = self_signed(tmp_path / "store", "127.0.0.1")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(certificate, key)
    for name, value in (("CA_BUNDLE", certificate), ("PROFILE", "absent"), ("USE_FIPS_ENDPOINT", "true")):
        monkeypatch.setenv(f"AWS_{name}", str(value))
    with Proxy(minio) as proxy:
        proxy.socket = tls.wrap_socket(proxy.socket, server_side=True)
        url = f"https://127.0.0.1:{proxy.server_port}"
        with proxy.running():
            with proxy.store(endpoint=url) as store, pytest.raises(StoreError, match="TLS certificate"):
                store.put("pack", DATA)
            with proxy.store(endpoint=url, ca_pem=certificate.read_text()) as store:
                store.put("pack", DATA)
                assert store.get("pack") == DATA
