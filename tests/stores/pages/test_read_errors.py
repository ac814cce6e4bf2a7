"""A read that fails proves nothing: the page store keeps whatever it could not read."""

import errno
import os
from collections.abc import Iterator
from contextlib import closing, contextmanager

import pytest
from blake3 import blake3
from msgspec.structs import replace

from dws.protocol.limits import INLINE_MAX_BYTES
from dws.protocol.messages import Record
from dws.stores.interface import UNPROVEN, Damaged, SetAside, TakeBack
from dws.stores.pages import quarantine, segments
from dws.stores.pages.page_store import LmdbPageStore
from dws.stores.repairs import recorded_repairs
from tests.stores.earlier_stores import QUARANTINED, unpack
from tests.stores.interruptions import failing
from tests.stores.pages.samples import QUOTA, content, digests_of, dropping, put, record_of, spoil, verify

SMALL, LARGE = 3000, INLINE_MAX_BYTES + 1


@contextmanager
def read_errors() -> Iterator[None]:
    with failing(os, "pread", errno.EIO), failing(os, "preadv", errno.EIO):
        yield


def rest(store) -> None:
    for _ in range(20):
        store.rest()
    store._checkpoint()


@pytest.mark.parametrize("size", [SMALL, LARGE])
def test_unreadable_page_leaves_the_store_only_if_the_operation_says_so(store, size) -> None:
    for name in ("/only", "/replicated"):
        put(store, name, 1, size)
    with read_errors():
        store.commit([SetAside([Damaged("/only", 1, 0, ""), Damaged("/replicated", 1, 0, "", True)])])
    assert store.get("/only", 1) == content("/only", 1, size)
    assert store.record("/replicated", 1) is None


@pytest.mark.parametrize(("lasts_s", "is_rewritten"), [(120.0, False), (601.0, True)])
def test_segment_is_rewritten_only_if_its_frames_stay_unreadable(opener, lasts_s, is_rewritten) -> None:
    now = 0.0
    store = opener(clock=lambda: now)
    put(store, "/p", 1, SMALL)
    with read_errors():
        store.scrub_frames(100)
        now = lasts_s
        store.scrub_frames(100)
    rest(store)
    assert (store.path / "segments/00000000").exists() != is_rewritten
    assert [it.lost for it in recorded_repairs(store.path)] == [""] * is_rewritten
    assert store.get("/p", 1) == content("/p", 1, SMALL)


def test_compaction_keeps_an_unreadable_segment_and_resumes_when_it_is_readable(store, monkeypatch) -> None:
    monkeypatch.setattr(segments, "SEGMENT_BYTES", 2 * SMALL)
    for number in range(4):
        put(store, f"/{number}", 1, SMALL)
    store._segment_log.damaged.add(0)
    with read_errors():
        store.commit([dropping(store, ("/0", 1))])
        rest(store)
    assert (store.path / "segments/00000000").exists()
    assert recorded_repairs(store.path) == []
    assert [verify(store, it.name, 1) for it in store.take_damaged()] == [True]
    rest(store)
    assert not (store.path / "segments/00000000").exists()
    assert store.get("/1", 1) == content("/1", 1, SMALL)


# Taking pages back from the quarantine

WHOLE = {"/small": 3000, "/large": 300_000, "/chunks": 2_500_000}


def repeated(name: str) -> bytes:
    return (name.encode() * WHOLE[name])[: WHOLE[name]]


def catalog_record(name: str) -> Record:
    data = repeated(name)
    list_digest = blake3(digests).digest() if (digests := digests_of(data)) else b""
    return replace(record_of(name, 1, len(data)), digest=blake3(data).digest(), list_digest=list_digest)


def take_back(store, catalog: list[Record]) -> None:
    """Run one pass through the quarantine. Like the balancer, answer with any version of a listed name."""
    records = []
    while (pages := store.commit([TakeBack(records)])[0].quarantined) is not None:
        records = [it for it in catalog if it.name in {page.name for page in pages}]


@pytest.fixture
def set_aside_by_last_release(tmp_path) -> Iterator[LmdbPageStore]:
    unpack(QUARANTINED, tmp_path)
    with closing(LmdbPageStore(tmp_path / "webserver", quota_bytes=QUOTA, set_aside_bytes=0)) as store:
        yield store


def test_whole_pages_come_back_from_the_quarantine_if_the_catalog_has_them(set_aside_by_last_release) -> None:
    store = set_aside_by_last_release
    catalog = [*map(catalog_record, WHOLE), record_of("/overwritten", 2, 10)]
    number = store.number
    with read_errors():
        take_back(store, catalog)
    assert store.number == number
    take_back(store, catalog)
    added = [record for change in store.changes(number, 100) for record in change.added]
    assert sorted(added, key=catalog.index) == catalog[:3]
    assert all(verify(store, name, 1) and store.read(name, 1, 0, 1 << 22) == repeated(name) for name in WHOLE)
    assert store.quarantine.counters["pages"] == 3


def test_page_that_does_not_fit_stays_in_the_quarantine_until_it_does(set_aside_by_last_release) -> None:
    store, catalog = set_aside_by_last_release, list(map(catalog_record, WHOLE))
    with failing(os, "pwritev", errno.ENOSPC):
        take_back(store, catalog)
    assert store.usage().pages == 1
    take_back(store, catalog)
    assert all(verify(store, name, 1) for name in WHOLE)


def test_full_quarantine_keeps_pages_that_were_only_unreadable(set_aside_by_last_release) -> None:
    store = set_aside_by_last_release
    put(store, "/corrupt", 1, SMALL)
    spoil(store, "/corrupt")
    store.commit([SetAside([Damaged("/corrupt", 1, 0, "")])])
    take_back(store, [*map(catalog_record, WHOLE), record_of("/corrupt", 1, SMALL)])
    assert all(verify(store, name, 1) for name in WHOLE)
    assert store.record("/corrupt", 1) is None


def test_page_comes_back_after_an_interrupted_move_to_the_quarantine(store) -> None:
    put(store, "/p", 1, LARGE)
    move = SetAside([Damaged("/p", 1, 0, "", True)])
    with read_errors(), failing(os, "write", errno.ENOSPC):
        assert store.commit([move])[0].code == "full"
    assert store.commit([move])[0].change
    take_back(store, [record_of("/p", 1, LARGE)])
    assert verify(store, "/p", 1)


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_last_copy_that_was_unreadable_is_never_evicted_and_comes_back(opener, is_interrupted) -> None:
    store = opener(set_aside_bytes=0)
    for name in ("/p", "/corrupt"):
        put(store, name, 1, LARGE)
    move = SetAside([Damaged("/p", 1, 0, f"chunk 0 {UNPROVEN}; a reader said so", True)])
    if is_interrupted:
        with read_errors(), failing(os, "write", errno.ENOSPC):
            assert store.commit([move])[0].code == "full"
        move = SetAside([Damaged("/p", 1, 0, "chunk 0 does not match its digest")])
    with read_errors():
        assert store.commit([move])[0].change
    spoil(store, "/corrupt")
    assert store.commit([SetAside([Damaged("/corrupt", 1, 0, "")])])[0].change
    take_back(store, [record_of("/p", 1, LARGE)])
    assert verify(store, "/p", 1)


def test_page_whose_inode_is_unreadable_stays_in_the_store(store) -> None:
    put(store, "/p", 1, LARGE)
    with read_errors(), failing(quarantine, "files_of", errno.EIO):
        assert store.commit([SetAside([Damaged("/p", 1, 0, "", True)])])[0].change is None
    assert verify(store, "/p", 1)


def test_segments_are_searched_only_once_for_a_page_that_is_gone(set_aside_by_last_release) -> None:
    store, catalog = set_aside_by_last_release, [record_of("/removed-small", 1, 3000)]
    take_back(store, catalog)
    assert "/removed-small" not in {page.name for page in store.commit([TakeBack([])])[0].quarantined}
