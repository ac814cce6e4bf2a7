"""A catalog from one balancer to another: by pieces, from a copy that goes when it is not wanted any more."""

from contextlib import closing
from pathlib import Path

import pytest

from dws.catalog.disk.catalog_file import FORMAT
from dws.catalog.disk.shared_catalog_store import SharedLmdbCatalogStore, install_copy
from dws.errors import TimedOut
from dws.nodes import catalog_snapshots
from dws.nodes.catalog_snapshots import CatalogSnapshots, fetch_catalog
from dws.protocol.messages import CatalogData, Error, ReadCatalog
from tests.catalog.disk.test_shared_catalog_store import STEPS, names
from tests.support.waiting import until


def whole(copies: CatalogSnapshots) -> bytes:
    """As another balancer asks for it."""
    copy, data, size = b"", b"", 1
    while len(data) < size:
        answer, piece = copies.answer(ReadCatalog(copy, len(data), FORMAT))
        if isinstance(answer, CatalogData):
            copy, size, data = answer.copy, answer.size, data + piece
        else:
            assert answer.code == "try-again", answer.text
    return data


def test_snapshot_is_complete_and_is_deleted_when_idle(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(catalog_snapshots, "_IDLE_S", 0.3)
    monkeypatch.setattr(catalog_snapshots, "CHUNK_BYTES", 200)
    store = SharedLmdbCatalogStore(tmp_path / "a")
    store.take_in(STEPS)
    copies = CatalogSnapshots(store)
    install_copy(tmp_path / "b", [whole(copies)])
    copied = SharedLmdbCatalogStore(tmp_path / "b")
    assert (names(copied), copied.position) == (names(store), store.position)
    copied.close()
    file = tmp_path / "a" / "catalog-copy.mdb"
    until(lambda: not file.exists(), "the copy is gone")
    answer, _ = copies.answer(ReadCatalog(b"c" * 16, 0, FORMAT))
    assert isinstance(answer, Error) and answer.code == "stale"
    assert whole(copies)  # another one is made
    copies.close()
    store.close()
    assert not file.exists()


def test_failure_to_create_a_snapshot_is_returned_as_an_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = SharedLmdbCatalogStore(tmp_path)
    monkeypatch.setattr(store, "copy_to", lambda path, _: path.joinpath("nowhere").write_bytes(b""))
    copies = CatalogSnapshots(store)
    told: list[str] = []

    def is_told() -> bool:
        answer, _ = copies.answer(ReadCatalog(b"", 0, FORMAT))
        assert isinstance(answer, Error)
        told.append(answer.text)
        return answer.code != "try-again"

    until(is_told, "it says why")
    assert "could not create a catalog snapshot" in told[-1]
    copies.close()
    store.close()


def test_snapshot_fetch_is_aborted_when_the_balancer_is_stopping(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(catalog_snapshots, "_REPLY_TIMEOUT_S", 0.01)
    with pytest.raises(TimedOut, match="the balancer is stopping"):
        next(fetch_catalog("tcp://127.0.0.1:1", None, lambda: False))


def test_release_that_cannot_read_the_snapshot_is_told_to_upgrade(tmp_path: Path) -> None:
    with closing(SharedLmdbCatalogStore(tmp_path)) as store, closing(CatalogSnapshots(store)) as copies:
        answer, data = copies.answer(ReadCatalog(b"", 0))
    assert (answer.code, data) == ("refused", b"") and "upgrade to dws 0.7.0" in answer.text
