"""Damaged pages in the page store: how they are found, and what setting them aside does.

Bytes are changed where they lie, by other means than the store's own.
"""

import errno
import json
import os
from typing import Any

import pytest

from dws.protocol import names
from dws.protocol.limits import CHUNK_BYTES, INLINE_MAX_BYTES
from dws.protocol.messages import Dropped
from dws.stores.interface import (
    GOOD,
    NOT_THERE,
    UNREADABLE,
    WRONG,
    Blob,
    Damaged,
    OpResult,
    Part,
    SetAside,
    WriteStaged,
)
from dws.stores.pages import page_store
from dws.stores.pages.page_store import LmdbPageStore
from dws.stores.pages.quarantine import Quarantine
from tests.stores.interruptions import failing
from tests.stores.pages.samples import Opener, codes, content, dropping, page_file, put, spoil, storing

SMALL, ONE_CHUNK, LARGE = 300, INLINE_MAX_BYTES + 1, 3 * CHUNK_BYTES + 7
WHOLE = 1 << 16


def set_aside(store: LmdbPageStore, *names: str, chunk: int = 0) -> OpResult:
    return store.commit([SetAside([Damaged(name, 1, chunk, "a test says so") for name in names])])[0]


def usage(store: LmdbPageStore) -> tuple[int, int]:
    counters = store.quarantine.counters
    return counters["pages"], counters["bytes"]


def kept(store: LmdbPageStore) -> dict[str, tuple[dict[str, Any], bytes]]:
    """Name → what was noted of it, and its bytes."""
    found = {}
    for path in (store.path / "quarantine").glob("*.json"):
        told = json.loads(path.read_text("utf-8"))
        page = path.with_suffix(".page")
        found[told["name"]] = (told, page.read_bytes() if page.exists() else b"")
    return found


# Finding it


@pytest.mark.parametrize("size", [0, SMALL, ONE_CHUNK, LARGE])
def test_check_reports_an_intact_page_as_good(store: LmdbPageStore, size: int) -> None:
    put(store, "/p", 1, size)
    assert store.check([Part("/p", 1, 0, WHOLE), Part("/p", 1, 0, 1)]) == [GOOD, GOOD]


@pytest.mark.parametrize(("size", "at"), [(SMALL, 0), (SMALL, SMALL - 1), (ONE_CHUNK, 5), (LARGE, LARGE - 1)])
def test_a_changed_byte_is_found(store: LmdbPageStore, size: int, at: int) -> None:
    put(store, "/p", 1, size)
    put(store, "/other", 1, size)
    spoil(store, "/p", at)
    assert store.check([Part("/p", 1, 0, WHOLE), Part("/other", 1, 0, WHOLE)]) == [WRONG, GOOD]


def test_chunks_are_checked_one_by_one(store: LmdbPageStore) -> None:
    put(store, "/p", 1, LARGE)
    spoil(store, "/p", 2 * CHUNK_BYTES + 5)
    assert store.check([Part("/p", 1, chunk, 1) for chunk in range(4)]) == [GOOD, GOOD, WRONG, GOOD]
    assert store.check([Part("/p", 1, 0, 2), Part("/p", 1, 2, 2)]) == [GOOD, WRONG]


def test_check_detects_a_missing_truncated_or_oversized_file(store: LmdbPageStore) -> None:
    for name in ("/gone", "/short", "/long"):
        put(store, name, 1, ONE_CHUNK)
    page_file(store, "/gone", 1).unlink()
    os.truncate(page_file(store, "/short", 1), 1000)
    with page_file(store, "/long", 1).open("ab") as opened:
        opened.write(b"x")
    assert store.check([Part(name, 1, 0, 1) for name in ("/gone", "/short", "/long")]) == [WRONG] * 3


def test_check_reports_an_unknown_page_version_as_absent(store: LmdbPageStore) -> None:
    put(store, "/p", 1, SMALL)
    assert store.check([Part("/p", 2, 0, 1), Part("/other", 1, 0, 1)]) == [NOT_THERE, NOT_THERE]


def test_file_descriptor_exhaustion_is_not_treated_as_corruption(store: LmdbPageStore) -> None:
    """Or both copies of a good page could be set aside, where crowds of clients take all descriptors."""
    put(store, "/p", 1, ONE_CHUNK)
    with failing(store._files, "slices", errno.EMFILE):
        assert store.check([Part("/p", 1, 0, 1)]) == [NOT_THERE]
        set_aside(store, "/p")
    assert store.check([Part("/p", 1, 0, 1)]) == [GOOD]


def test_check_reports_a_read_error_as_unreadable_not_corrupt(store: LmdbPageStore) -> None:
    put(store, "/p", 1, ONE_CHUNK)
    with failing(os, "preadv", errno.EIO):
        assert store.check([Part("/p", 1, 0, 1)]) == [UNREADABLE]
    assert store.check([Part("/p", 1, 0, 1)]) == [GOOD]


def test_repeated_checks_do_not_leak_file_descriptors(store: LmdbPageStore) -> None:
    put(store, "/p", 1, ONE_CHUNK)
    store.read_back()
    before = len(os.listdir("/proc/self/fd"))
    for _ in range(20):
        store.read_back()
        assert store.check([Part("/p", 1, 0, 1)]) == [GOOD]
    assert len(os.listdir("/proc/self/fd")) == before


# Setting it aside


@pytest.mark.parametrize("size", [SMALL, ONE_CHUNK, LARGE])
def test_damaged_page_moves_to_quarantine_in_one_change(store: LmdbPageStore, size: int) -> None:
    put(store, "/p", 1, size)
    put(store, "/good", 1, size)
    spoil(store, "/p", 3)
    number, sums = store.summary()
    result = set_aside(store, "/p")
    assert result.change is not None
    assert result.change.number == number + 1
    assert result.change.dropped == [Dropped("/p", 1)]
    assert store.changes(number, 10) == [result.change]
    assert store.record("/p", 1) is None
    assert store.get("/p", 1) is None
    assert store.usage()[:2] == (1, size)
    key = names.page_key("/p")
    bucket = names.bucket_of(1)
    assert store.summary()[1][bucket] == (sums[bucket] - names.record_hash(key, 1)) % (1 << 64)
    assert not page_file(store, "/p", 1).exists()
    wrong = bytearray(content("/p", 1, size))
    wrong[3] ^= 1
    told, data = kept(store)["/p"]
    assert data == bytes(wrong)
    assert (told["reason"], told["version"], told["size"]) == ("a test says so", "0.1", size)
    assert usage(store) == (1, size)
    assert store.get("/good", 1) == content("/good", 1, size)


@pytest.mark.parametrize("size", [SMALL, ONE_CHUNK, LARGE])
def test_intact_page_is_not_quarantined(store: LmdbPageStore, size: int) -> None:
    put(store, "/p", 1, size)
    number = store.number
    assert set_aside(store, "/p", "/unknown") == OpResult()
    assert store.number == number
    assert store.get("/p", 1) == content("/p", 1, size)
    assert kept(store) == {}


@pytest.mark.parametrize("size", [SMALL, ONE_CHUNK])
def test_the_same_version_can_be_stored_again(store: LmdbPageStore, size: int) -> None:
    put(store, "/p", 1, size)
    assert store.get("/p", 1) is not None  # the file is open
    spoil(store, "/p")
    set_aside(store, "/p")
    put(store, "/p", 1, size)
    assert store.get("/p", 1) == content("/p", 1, size)
    assert store.check([Part("/p", 1, 0, 1)]) == [GOOD]
    # And be damaged again.
    spoil(store, "/p")
    assert set_aside(store, "/p").change is not None
    assert usage(store) == (1, size)


@pytest.mark.parametrize("links_max", [2, 500])
def test_pages_that_share_a_damaged_file_are_reported(
    store: LmdbPageStore, monkeypatch: pytest.MonkeyPatch, links_max: int
) -> None:
    monkeypatch.setattr(page_store, "_LINKS_MAX", links_max)
    linked = [f"/link-{number}" for number in range(5)]
    for name in ("/p", "/other", *linked):
        put(store, name, 1, ONE_CHUNK)
    for name in linked:
        page_file(store, name, 1).unlink()
        page_file(store, name, 1).hardlink_to(page_file(store, "/p", 1))
    spoil(store, "/p")
    set_aside(store, "/p")
    while reported := store.take_damaged():
        assert Dropped("/other", 1) not in reported
        for page in reported:
            set_aside(store, page.name)
    assert set(kept(store)) == {"/p", *linked}


def test_page_can_be_quarantined_and_stored_again_in_one_commit(store: LmdbPageStore) -> None:
    put(store, "/p", 1, ONE_CHUNK)
    spoil(store, "/p")
    data = content("/p", 1, ONE_CHUNK)
    record = store.record("/p", 1)
    assert record is not None
    batch = storing(store, Blob(record, None, 8, b""))
    ops = [SetAside([Damaged("/p", 1, 0, "")]), WriteStaged(8, 0, data), batch]
    assert codes(store.commit(ops)) == ["", "", ""]
    assert store.get("/p", 1) == data


def test_page_with_a_missing_file_is_quarantined_without_contents(store: LmdbPageStore) -> None:
    put(store, "/p", 1, ONE_CHUNK)
    page_file(store, "/p", 1).unlink()
    assert set_aside(store, "/p").change is not None
    told, data = kept(store)["/p"]
    assert (told["name"], data) == ("/p", b"")


def test_quarantined_pages_survive_a_reopen(opener: Opener) -> None:
    store = opener()
    for name in ("/a", "/b"):
        put(store, name, 1, ONE_CHUNK)
        spoil(store, name)
    set_aside(store, "/a", "/b")
    store = opener()
    assert usage(store) == (2, 2 * ONE_CHUNK)
    assert store.damaged == []
    assert set(kept(store)) == {"/a", "/b"}


def test_full_quarantine_evicts_the_oldest_pages(opener: Opener) -> None:
    store = opener(set_aside_bytes=ONE_CHUNK)
    for name in ("/a", "/b", "/c"):
        put(store, name, 1, ONE_CHUNK)
        spoil(store, name)
        set_aside(store, name)
    assert set(kept(store)) == {"/c"}
    assert usage(store) == (1, ONE_CHUNK)
    assert store.quarantine.counters["evicted"] == 2
    assert len(os.listdir(store.quarantine.directory)) == 2


def test_damaged_page_stays_in_the_store_if_quarantine_lacks_disk_space(store: LmdbPageStore) -> None:
    put(store, "/p", 1, SMALL)
    spoil(store, "/p")
    with failing(Quarantine, "keep", errno.ENOSPC):
        assert set_aside(store, "/p").code == "full"
        assert store.record("/p", 1) is not None
    assert set_aside(store, "/p").change is not None


def test_drop_and_quarantine_can_share_a_commit(store: LmdbPageStore) -> None:
    for name in ("/a", "/b"):
        put(store, name, 1, SMALL)
    spoil(store, "/b")
    drop = dropping(store, ("/a", 1))
    results = store.commit([drop, SetAside([Damaged("/a", 1, 0, ""), Damaged("/b", 1, 0, "")])])
    assert [result.change.dropped for result in results if result.change] == [
        [Dropped("/a", 1)],
        [Dropped("/b", 1)],
    ]
    assert store.usage()[0] == 0
    assert set(kept(store)) == {"/b"}
