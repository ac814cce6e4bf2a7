"""Large pages in files, and the bytes staged for them."""

import os
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from dws.protocol import limits
from dws.stores.disk import syncs
from dws.stores.interface import Blob, DiscardStaged, PageStoreOp, WriteStaged
from dws.stores.pages import page_files, page_store, page_transaction, staged_files
from dws.stores.pages.page_files import PageFiles
from dws.stores.pages.page_store import LmdbPageStore
from tests.stores.pages.samples import (
    INLINE,
    Opener,
    blob,
    codes,
    content,
    dropping,
    page_file,
    page_file_names,
    put,
    record_of,
    staging,
    storing,
)


def test_discarded_staged_file_is_deleted_and_cannot_be_stored(store: LmdbPageStore) -> None:
    assert codes(store.commit([*staging(4, b"x" * 1000, 300), DiscardStaged([4, 5])])) == [""] * 5
    assert os.listdir(store.path / "staging") == []
    assert codes(store.commit([storing(store, blob("/p", 1, 1000, 4))])) == ["bad-request"]


def test_staged_bytes_may_be_written_again_but_not_past_a_gap(store: LmdbPageStore) -> None:
    data = content("/p", 1, INLINE + 1)
    ops = [
        WriteStaged(1, 0, data[:100]),
        WriteStaged(1, 50, data[50:200]),
        WriteStaged(1, 201, b"gap"),
        WriteStaged(1, 0, data[:10]),
        WriteStaged(1, 200, data[200:]),
        WriteStaged(2, 1, b"gap"),
        storing(store, blob("/p", 1, INLINE + 1, 1)),
    ]
    results = store.commit(ops)
    assert codes(results) == ["", "", "bad-request", "", "", "bad-request", ""]
    assert "past the end" in results[2].text
    assert store.get("/p", 1) == data


def test_a_page_over_the_bound_is_not_staged(store: LmdbPageStore) -> None:
    assert codes(store.commit([WriteStaged(1, limits.PAGE_MAX_BYTES, b"x")])) == ["over-bound"]


def test_a_small_page_may_be_staged(store: LmdbPageStore) -> None:
    ops = [*staging(1, content("/p", 1, 300)), *staging(2, content("/q", 1, 0)), WriteStaged(2, 0, b"")]
    ops.append(storing(store, blob("/p", 1, 300, 1), blob("/q", 1, 0, 2)))
    assert codes(store.commit(ops)) == ["", "", ""]
    assert store.get("/p", 1) == content("/p", 1, 300)
    assert store.get("/q", 1) == b""
    assert page_file_names(store.path) == set()
    assert os.listdir(store.path / "staging") == []


def test_a_staged_file_is_stored_once(store: LmdbPageStore) -> None:
    same = content("/p", 1, INLINE + 1)
    twice = [Blob(record_of("/p", 1, INLINE + 1), None, 1), Blob(record_of("/p", 1, INLINE + 1), None, 1)]
    twice[1].record.name = "/q"
    assert codes(store.commit([*staging(1, same), storing(store, *twice)]))[-1] == "bad-request"
    assert codes(store.commit([storing(store, twice[0]), storing(store, twice[1])])) == ["", "bad-request"]
    assert store.get("/p", 1) == same


def test_a_handle_is_free_again_after_its_file_is_stored(store: LmdbPageStore) -> None:
    first, second = content("/p", 1, INLINE + 1), content("/q", 1, INLINE + 9)
    ops = [
        *staging(1, first),
        storing(store, blob("/p", 1, INLINE + 1, 1)),
        *staging(1, second),
        storing(store, blob("/q", 1, INLINE + 9, 1)),
        DiscardStaged([1]),
    ]
    assert codes(store.commit(ops)) == [""] * 5
    assert (store.get("/p", 1), store.get("/q", 1)) == (first, second)


def test_operations_on_records_share_a_transaction_across_staging(
    store: LmdbPageStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    begun = []

    class Counted(page_transaction.PageTransaction):
        def __init__(self, *arguments: Any, **options: Any) -> None:
            begun.append(self)
            super().__init__(*arguments, **options)

    monkeypatch.setattr(page_store, "PageTransaction", Counted)
    ops: list[PageStoreOp] = []
    for number in range(1, 6):
        ops += [storing(store, blob(f"/{number}", 1, 10)), WriteStaged(number, 0, b"x")]
    assert codes(store.commit(ops)) == [""] * 10
    assert len(begun) == 1


def test_open_files_are_bounded(store: LmdbPageStore, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(page_files, "OPEN_FILES_MAX", 3)
    monkeypatch.setattr(staged_files, "OPEN_FILES_MAX", 3)
    monkeypatch.setattr(syncs, "SYNCS_MAX", 2)
    before = len(os.listdir("/proc/self/fd"))
    pages = [(f"/{number}", number) for number in range(1, 11)]
    parts = [
        (number, at, content(name, number, INLINE + 1)[at : at + 100_000])
        for at in range(0, INLINE + 1, 100_000)
        for name, number in pages
    ]
    store.commit([WriteStaged(*part) for part in parts])
    assert len(os.listdir("/proc/self/fd")) <= before + 3 + 2
    blobs = [blob(name, number, INLINE + 1, number) for name, number in pages]
    assert codes(store.commit([storing(store, *blobs)])) == [""]
    for name, number in pages * 2:
        assert store.get(name, number) == content(name, number, INLINE + 1)
    assert len(os.listdir("/proc/self/fd")) <= before + 3
    store.commit([dropping(store, *pages)])
    assert len(os.listdir("/proc/self/fd")) == before


def test_staged_bytes_are_synced_as_they_grow(store: LmdbPageStore, monkeypatch: pytest.MonkeyPatch) -> None:
    synced: list[int] = []
    real = os.fdatasync
    monkeypatch.setattr(os, "fdatasync", lambda fd: (synced.append(fd), real(fd)))
    monkeypatch.setattr(staged_files, "SYNC_EVERY_BYTES", 1000)
    store.commit(staging(1, b"x" * 5000, 400))
    store._staged.syncs.wait()
    assert len(synced) == 4


def test_writeback_starts_after_each_mib(store: LmdbPageStore, monkeypatch: pytest.MonkeyPatch) -> None:
    sizes: list[int] = []
    monkeypatch.setattr(staged_files, "start_writeback", lambda fd: sizes.append(os.fstat(fd).st_size))
    store.commit(staging(1, bytes(5 << 19), 1 << 18))
    assert sizes == [1 << 20, 2 << 20]


def test_deleted_page_file_stays_readable_until_released(tmp_path: Path) -> None:
    files = PageFiles(tmp_path / "pages")
    key = bytes(range(24))
    (tmp_path / "staged").write_bytes(b"all of it")
    files.add(key, tmp_path / "staged")
    opened = files._acquire(key, files.path(key))
    files.remove(key)
    assert os.pread(opened.descriptor, 9, 0) == b"all of it"
    files._release(opened)
    with pytest.raises(OSError, match="Bad file descriptor"):
        os.fstat(opened.descriptor)
    with pytest.raises(FileNotFoundError):
        files.read(key, 0, 1)
    files.close()


def test_large_store_deletes_orphans_after_its_start(opener: Opener, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(page_store, "_RECONCILED_FILES", 1)
    store = opener()
    put(store, "/first", 1, INLINE + 1)
    orphan = page_file(store, "/orphan", 3)
    orphan.touch()
    page_file(store, "/again", 2).mkdir()
    store = opener(clock=count().__next__)
    assert not put(store, "/again", 2, INLINE + 1).code
    assert orphan.exists()
    assert any(store.rest() is None for _ in range(10))
    assert not orphan.exists()
    assert store.get("/again", 2) == content("/again", 2, INLINE + 1)


def test_files_that_an_unchecked_index_lacks_are_kept(opener: Opener) -> None:
    orphan = page_file(opener(), "/orphan", 3)
    orphan.touch()
    store = opener(told=False, is_checked=False)
    store._checkpoint()
    assert store.rest() is None
    assert orphan.exists()
    store.is_checked = True
    assert store.rest() is None
    assert not orphan.exists()
