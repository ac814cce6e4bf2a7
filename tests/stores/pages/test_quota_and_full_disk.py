"""A page store without room, under its quota, in its map or on its disk: it refuses, and goes on."""

import errno
import os

import lmdb
import pytest

from dws.errors import Refused
from dws.protocol.limits import MIB
from dws.runtime.files.store_directory import ReadOnly
from dws.stores.interface import DiscardStaged, KeepCursor, WriteStaged
from dws.stores.pages import page_store, segments
from dws.stores.pages.page_store import LmdbPageStore
from tests.stores.disk_space import DiskSpace
from tests.stores.interruptions import failing
from tests.stores.pages.samples import (
    CHUNK,
    INLINE,
    Opener,
    blob,
    codes,
    content,
    dropping,
    page_file_names,
    put,
    staging,
    storing,
)


def test_batch_over_the_quota_is_refused_until_space_is_freed(opener: Opener) -> None:
    store = opener(quota_bytes=1000)
    results = store.commit(
        [
            storing(store, blob("/a", 1, 600)),
            storing(store, blob("/b", 1, 300), blob("/c", 1, 300)),
            storing(store, blob("/d", 1, 400)),
        ]
    )
    assert codes(results) == ["", "full", ""]
    assert results[1].text == "600 bytes are needed, 400 are free under the quota"
    assert store.usage() == (2, 1000, 0)
    assert store.record("/b", 1) is None
    retry = storing(store, blob("/b", 1, 300), blob("/c", 1, 300))
    assert codes(store.commit([dropping(store, ("/a", 1)), retry])) == ["", ""]
    assert store.usage() == (3, 1000, 0)


def test_staged_bytes_count_against_the_quota(opener: Opener) -> None:
    size = INLINE + 1
    store = opener(quota_bytes=size + 100)
    staged = staging(1, content("/p", 1, size))
    results = store.commit([*staged, WriteStaged(2, 0, b"x" * 101), WriteStaged(3, 0, b"x" * 100)])
    assert codes(results) == ["", "full", ""]
    assert results[1].text == "101 bytes are needed, 100 are free under the quota"
    assert store.usage() == (0, 0, 0)
    # To store a staged page takes no more room than it has.
    assert codes(store.commit([storing(store, blob("/p", 1, size, 1)), DiscardStaged([3])])) == ["", ""]
    assert store.usage() == (1, size, 100)


def test_store_over_a_lowered_quota_refuses_writes_but_allows_drops(opener: Opener) -> None:
    put(opener(), "/a", 1, 500)
    store = opener(quota_bytes=100)
    assert store.usage() == (1, 500, 0)
    assert codes(store.commit([storing(store, blob("/b", 1, 0)), storing(store, blob("/c", 1, 1))])) == [
        "",
        "full",
    ]
    assert codes(store.commit([dropping(store, ("/a", 1)), storing(store, blob("/c", 1, 1))])) == ["", ""]


def test_full_index_refuses_writes_until_pages_are_dropped(opener: Opener) -> None:
    store = opener(map_bytes=1 << 20)
    names = [f"/many/{number}" for number in range(5000)]
    assert codes(store.commit([storing(store, *(blob(name, 1, 1) for name in names))])) == [""]
    store._checkpoint()
    staged = staging(1, content("/l", 1, CHUNK + 1))
    refused = [storing(store, blob("/a", 1, 10)), storing(store, blob("/l", 1, CHUNK + 1, 1))]
    assert codes(store.commit([*staged, *refused])[-2:]) == ["full", "full"]
    assert store.usage()[:2] == (5000, 5000)
    # What was staged is staged still, and no page file of it is left.
    assert page_file_names(store.path) == set()
    assert store.get(names[0], 1) == content(names[0], 1, 1)
    assert codes(store.commit([dropping(store, *((name, 1) for name in names[1:]))])) == [""]
    store._checkpoint()
    assert codes(store.commit(refused)) == ["", ""]
    assert store.get("/l", 1) == content("/l", 1, CHUNK + 1)
    assert opener(map_bytes=1 << 20).usage()[0] == 3


def test_page_writes_cannot_use_the_disk_reserve(
    store: LmdbPageStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    free = page_store.DISK_RESERVE_BYTES
    monkeypatch.setattr(os, "statvfs", lambda _: DiskSpace(free))
    # Some free pages inside LMDB's file there always are.
    assert store.usage()[2] < 1 << 20
    results = store.commit([storing(store, blob("/a", 1, INLINE)), WriteStaged(1, 0, b"x")])
    assert codes(results) == ["full", "full"]
    assert all(result.text.endswith("on the disk") for result in results)
    free += 10 << 20
    assert codes(store.commit([storing(store, blob("/a", 1, INLINE)), WriteStaged(1, 0, b"x")])) == ["", ""]


def test_full_disk_reclaims_the_space_of_dropped_pages(
    opener: Opener, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(segments, "SEGMENT_BYTES", 10 * INLINE)
    store = opener()
    disk_bytes = page_store.DISK_RESERVE_BYTES + 50 * INLINE

    def statvfs(_: object) -> DiskSpace:
        used = sum(each.stat().st_size for each in (store.path / "segments").iterdir())
        return DiskSpace(disk_bytes - used)

    monkeypatch.setattr(os, "statvfs", statvfs)
    names = [f"/{number}" for number in range(40)]
    for version in range(1, 12):
        result = store.commit([storing(store, blob(name, version, INLINE)) for name in names[:20]])
        assert codes(result) == [""] * 20, version
        # Of each segment some pages stay.
        store.commit([dropping(store, *((name, version) for name in names[1:20]))])
    assert store.usage()[0] == 11
    assert all(store.get("/0", version) == content("/0", version, INLINE) for version in range(1, 12))
    assert store.usage()[2] > 30 * INLINE
    assert "full" in codes(store.commit([storing(store, blob(name, 99, INLINE)) for name in names]))


def test_full_disk_during_staging_fails_only_that_write(store: LmdbPageStore) -> None:
    with failing(os, "pwrite", errno.ENOSPC):
        [result] = store.commit([WriteStaged(1, 0, b"x")])
    assert result.code == "full" and "No space left" in result.text
    assert codes(store.commit([*staging(1, content("/p", 1, 9)), storing(store, blob("/p", 1, 9, 1))])) == [
        "",
        "",
    ]


def test_disk_full_flag_clears_only_above_a_free_space_margin(
    store: LmdbPageStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Or its server would be told as full, and not, with each page that comes or goes."""
    told = []
    for free in (10 * MIB, 1, -MIB, -5 * MIB, 1, MIB, -MIB, 3 * MIB, 5 * MIB, MIB):
        disk = DiskSpace(free + page_store.DISK_RESERVE_BYTES)
        monkeypatch.setattr(os, "statvfs", lambda _, disk=disk: disk)
        bytes_free = store.usage()[2]
        assert (bytes_free == 0) == store.is_disk_full
        told.append(store.is_disk_full)
    assert told == [False, False, *[True] * 6, False, False]


def test_a_small_write_on_a_full_disk_moves_no_pages(opener: Opener, monkeypatch: pytest.MonkeyPatch) -> None:
    """All that could be moved at once took seconds, in which the disk looked as if it hung."""
    monkeypatch.setattr(segments, "SEGMENT_BYTES", 10 * INLINE)
    store = opener()
    names = [f"/{number}" for number in range(40)]
    store.commit([storing(store, blob(name, 1, INLINE)) for name in names])
    store.commit([dropping(store, *((name, 1) for name in names[::2]))])
    full = DiskSpace(page_store.DISK_RESERVE_BYTES - 1)
    monkeypatch.setattr(os, "statvfs", lambda _: full)
    before = store._segment_log.end
    assert codes(store.commit([KeepCursor(b"place")])) == [""]
    after = store._segment_log.end
    assert after.segment == before.segment and after.offset - before.offset < 2 * INLINE
    # With nothing to do it gives the space back, a little at a time.
    waste, steps = store._parts.compactor.waste(), 0
    while store._parts.compactor.is_wanted(all_waste=True):
        number = store._segment_log.end.number
        assert store.rest() is not None
        steps += store._segment_log.end.number - number
    store._checkpoint()
    assert 3 < steps < 20 and store._parts.compactor.waste() < waste / 2
    assert all(store.get(name, 1) == content(name, 1, INLINE) for name in names[1::2])


def test_store_serves_reads_after_the_file_system_becomes_read_only(store: LmdbPageStore) -> None:
    put(store, "/a", 1, 9)
    with failing(os, "pwritev", errno.EROFS):
        with pytest.raises(ReadOnly, match="Read-only file system"):
            put(store, "/b", 1, 9)
        with pytest.raises(Refused):
            put(store, "/b", 1, 9)
        assert store.rest() is None
        assert store.get("/a", 1) == content("/a", 1, 9) and store.get("/b", 1) is None


def test_index_io_error_is_raised_unless_the_disk_is_full(
    opener: Opener, monkeypatch: pytest.MonkeyPatch
) -> None:
    def cut_short(*_: object) -> None:
        raise lmdb.Error("mdb_txn_commit: Input/output error")

    now, free = 0.0, 0
    store = opener(clock=lambda: now)
    assert codes(store.commit([storing(store, blob("/a", 1, INLINE))])) == [""]
    monkeypatch.setattr(page_store, "write_checkpoint", cut_short)
    monkeypatch.setattr(os, "statvfs", lambda _: DiskSpace(free))
    now = 60.0
    store.rest()
    assert store.get("/a", 1) == content("/a", 1, INLINE)
    free = page_store.DISK_RESERVE_BYTES + MIB
    with pytest.raises(lmdb.Error):
        store.rest()


def test_store_without_inodes_is_full_but_deletes_pages(
    store: LmdbPageStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    store.commit([storing(store, blob("/a", 1, INLINE))])
    spare = store.path / "spare-inodes"
    disk = DiskSpace(1 << 30, f_files=1000, f_favail=0)
    monkeypatch.setattr(os, "statvfs", lambda _: disk)
    writes = [storing(store, blob("/b", 1, INLINE)), WriteStaged(1, 0, b"x")]
    assert codes(store.commit([*writes, dropping(store, ("/a", 1))])) == ["full", "full", ""]
    assert (store.usage().bytes_free, store.is_disk_full, store.inodes) == (0, True, 1000)
    assert store.refused_bytes and not any(spare.iterdir())
    disk.f_favail = 100
    assert not store.refused_bytes
    assert codes(store.commit(writes)) == ["", ""] and any(spare.iterdir())


def test_write_that_a_user_quota_refuses_is_reported_until_one_succeeds(store: LmdbPageStore) -> None:
    writes = [storing(store, blob("/a", 1, INLINE))]
    with failing(os, "pwritev", errno.EDQUOT):
        assert codes(store.commit(writes)) == ["full"]
    assert store.refused_bytes == INLINE
    assert codes(store.commit(writes)) == [""] and not store.refused_bytes
