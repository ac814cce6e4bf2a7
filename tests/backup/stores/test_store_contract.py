"""The same expectations for a directory, a real MinIO and a real dws as a backup store."""

import os
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from datetime import timedelta
from pathlib import Path

import pytest
from msgspec.structs import replace

from dws.backup.stores import s3
from dws.backup.stores.directory import DirectoryStore
from dws.backup.stores.interface import Store, StoreError
from dws.backup.stores.s3 import S3Store
from dws.backup.stores.s3_access import S3Location
from dws.errors import ConfigError, IntegrityError
from dws.protocol.limits import MIB
from tests.support.minio_server import S3Server
from tests.support.waiting import until

PREFIX = "off site/ü+%41"
Opener = Callable[..., S3Store]


@pytest.fixture(scope="module", params=[pytest.param(it, marks=pytest.mark.slow) for it in ("minio", "dws")])
def server(request: pytest.FixtureRequest) -> Iterator[S3Server]:
    if request.param == "minio":
        yield request.getfixturevalue("minio")
    else:
        cluster = request.getfixturevalue("shared_cluster")
        yield S3Server.of(cluster, admin=True)
        assert "Traceback" not in cluster.output


@pytest.fixture
def open_store(server: S3Server, monkeypatch: pytest.MonkeyPatch) -> Iterator[Opener]:
    monkeypatch.setattr(s3, "_MAX_KEYS", 3)
    with ExitStack() as stack:

        def opened(bucket: str, prefix: str = PREFIX, as_of: float | None = None, **changes: str) -> S3Store:
            store = S3Store(S3Location(bucket, prefix), replace(server.access, **changes), as_of)
            return stack.enter_context(closing(store))

        yield opened


def contents(store: Store) -> dict[str, bytes]:
    return {it.name: store.get(it.name) for it in store.list()}


def check_contract(store: Store) -> None:
    assert [*store.list(), *store.list("packs/")] == []
    assert store.lock_settings().default is None
    started = time.time()
    packs = {f"packs/{size:08x}": os.urandom(size) for size in (*range(9), 17 * MIB)}
    with ThreadPoolExecutor(10) as pool:
        list(pool.map(store.put, packs, packs.values()))
    store.put("state", b"replaced")
    store.put("state", b"0123456789")
    assert contents(store) == packs | {"state": b"0123456789"}
    assert sorted(it[:2] for it in store.list("packs/")) == [(name, len(it)) for name, it in packs.items()]
    assert all(started - 2 < it.modified < time.time() + 2 for it in store.list())

    for offset, length in ((0, 1), (2, 3), (7, None), (8, 100), (10, 1), (99, None), (3, 0)):
        assert store.get("state", offset, length) == b"0123456789"[offset:][:length]
    assert store.get("packs/00000000", 0, 5) == b""

    store.delete([])
    store.delete(["packs/absent", *packs])
    assert list(contents(store)) == ["state"]
    with pytest.raises(IntegrityError, match=r"packs/00000001.*missing"):
        store.get("packs/00000001")


def test_directory_keeps_the_contract(tmp_path: Path) -> None:
    check_contract(DirectoryStore(tmp_path))


def test_bucket_keeps_the_contract_within_its_prefix(server: S3Server, open_store: Opener) -> None:
    bucket = server.bucket()
    whole = open_store(bucket, "")
    whole.put(f"{PREFIX}/", b"")
    whole.put(f"{PREFIX}2/state", b"neighbour")
    check_contract(open_store(bucket))
    assert contents(whole) == {f"{PREFIX}/state": b"0123456789", f"{PREFIX}2/state": b"neighbour"}


def test_as_of_view_ignores_later_changes(server: S3Server, open_store: Opener) -> None:
    bucket = server.bucket(lock_days=1)
    store = open_store(bucket)
    for name in ("deleted", "gone", "replaced"):
        store.put(name, b"first")
    store.put("replaced", b"second")
    store.delete(["gone"])
    as_of = time.time() + 0.001
    until(lambda: time.time() > int(as_of) + 1.001, "the next second")
    for name in ("added", "replaced", "replaced", "replaced"):
        store.put(name, b"later")
    store.delete(["deleted"])

    view = open_store(bucket, as_of=as_of)
    assert contents(view) == {"deleted": b"first", "replaced": b"second"}
    assert view.get("replaced", 1, 2) == b"ec"
    with pytest.raises(IntegrityError, match="missing"):
        view.get("added")
    with pytest.raises(ConfigError, match="read-only"):
        view.delete(["replaced"])

    unversioned = server.bucket()
    server.call(unversioned, "put_object", Key="state")
    with pytest.raises(ConfigError, match="needs a bucket with versioning"):
        contents(open_store(unversioned, "", as_of))


def test_locks_are_extended_and_never_weakened(server: S3Server, open_store: Opener) -> None:
    bucket = server.bucket(lock_days=1)
    store = open_store(bucket, "")
    assert store.lock_settings().default == ("COMPLIANCE", 86_400)
    store.put("pack", b"data")
    first = server.call(bucket, "get_object_retention", Key="pack")["Retention"]["RetainUntilDate"]
    first = first.replace(microsecond=0)
    for mode, days, expected_days in (("COMPLIANCE", 2, 2), ("COMPLIANCE", 1, 2), ("GOVERNANCE", 3, 3)):
        store.retain("pack", mode, (first + timedelta(days)).timestamp())
        lock = server.call(bucket, "get_object_retention", Key="pack")["Retention"]
        assert lock == {"Mode": "COMPLIANCE", "RetainUntilDate": first + timedelta(expected_days)}
    with pytest.raises(IntegrityError, match="missing"):
        store.retain("absent", "COMPLIANCE", first.timestamp())


def test_wrong_store_settings_raise_an_error_with_the_cause(server: S3Server, open_store: Opener) -> None:
    bucket = server.bucket()
    stores = {
        "bucket does not exist": open_store("absent"),
        "check AWS_ACCESS_KEY_ID": open_store(bucket, access_key_id="wrong"),
        "check AWS_SECRET_ACCESS_KEY": open_store(bucket, secret_access_key="wrong"),
        "does not use TLS": open_store(bucket, endpoint=server.access.endpoint.replace("http", "https")),
    }
    for cause, store in stores.items():
        with pytest.raises(StoreError, match=cause):
            contents(store)
