"""The S3 store behind a proxy that injects faults into its requests to a real MinIO."""

import os
import socket
import ssl
import threading
from collections import deque
from collections.abc import Iterator
from pathlib import Path

import pytest

from dws.backup.stores.interface import StoreDenied, StoreError, StoreFull, StoreUnavailable
from dws.backup.stores.s3 import S3Store
from loadgen.bench.self_signed import self_signed
from tests.backup.providers import REFUSALS
from tests.backup.s3_proxy import QUICK, Proxy, error
from tests.support.minio_server import S3Server

pytestmark = pytest.mark.slow

DATA = os.urandom(300_000)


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
        kind = StoreUnavailable if attempts > 1 else StoreError
        assert (type(caught.value), 9 - len(proxy.faults)) == (kind, attempts), fault


def test_providers_errors_get_advice_that_fits_the_operation(proxy: Proxy, store: S3Store) -> None:
    operations = {
        "get": lambda: store.get("pack"), "put": lambda: store.put("pack", b"data"),
        "list": lambda: list(store.list()), "delete": lambda: store.delete(["pack"]),
    }  # fmt: skip
    for provider, operation, fault, advice in REFUSALS:
        proxy.rules = {"": fault}
        with pytest.raises(StoreError, match=advice) as caught:
            operations[operation]()
        is_full = advice == "store is full"
        assert isinstance(caught.value, StoreFull) == is_full, (provider, fault)
        assert ("delete old backups" in str(caught.value)) == is_full, (provider, fault)


def test_cleanup_does_not_wait_again_for_a_store_that_is_down(proxy: Proxy, store: S3Store) -> None:
    proxy.rules = {"": "drop"}
    with pytest.raises(StoreUnavailable):
        store.put("pack", DATA)
    with pytest.raises(StoreUnavailable, match=r"cannot delete.*connection to the store broke"):
        store.delete(["lock"])
    assert len(proxy.header_names) == QUICK.attempts


def test_first_listing_has_a_deadline_even_if_dns_hangs(proxy: Proxy, monkeypatch) -> None:
    released = threading.Event()
    with proxy.store(QUICK._replace(timeout_s=0.1, retry_for_s=0.1)) as store:
        monkeypatch.setattr(socket, "getaddrinfo", lambda *_: released.wait(30) and [])
        with pytest.raises(StoreUnavailable, match=r"unreachable.*no response"):
            list(store.list())
    released.set()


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
    assert store.lock_settings().default is None
    with pytest.raises(StoreDenied):
        store.lock_settings()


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
