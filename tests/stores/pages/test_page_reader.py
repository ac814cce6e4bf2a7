"""Reading a page store on LMDB, beyond test_page_store_contract.py: bounds, threads, damage, the log."""

import errno
import os
import threading

import pytest

from dws.errors import OverBound
from dws.protocol.messages import Dropped, encode
from dws.stores.pages import page_index, page_reader, page_tables
from dws.stores.pages.page_files import PageFiles
from dws.stores.pages.page_store import LmdbPageStore
from dws.stores.pages.segments import SegmentReader
from tests.stores.interruptions import failing
from tests.stores.pages.samples import (
    CHUNK,
    INLINE,
    Opener,
    blob,
    content,
    dropping,
    page_file,
    put,
    staging,
    storing,
    verify,
)

# Reading


def test_get_refuses_a_page_over_the_size_limit(
    store: LmdbPageStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(page_reader, "GET_MAX_BYTES", CHUNK)
    put(store, "/page", 1, CHUNK + 1)
    with pytest.raises(OverBound, match="1,048,576"):
        store.get("/page", 1)
    assert store.read("/page", 1, 0, 3) == content("/page", 1, CHUNK + 1)[:3]


def test_reads_are_consistent_during_concurrent_commits(store: LmdbPageStore) -> None:
    """What `number` counts can be read at once; large pages come and go under their readers."""
    wrong: list[object] = []
    stop = threading.Event()

    def read() -> None:
        while not stop.is_set():
            number = store.number
            if number:
                log = store.changes(number - 1, 1)
                if not log or log[0].number != number:
                    wrong.append(log)
            for version in (max(1, number - 1), number):
                data = store.get("/large", version)
                if data not in (None, content("/large", version, INLINE + 1)):
                    wrong.append(version)

    reader = threading.Thread(target=read)
    reader.start()
    for version in range(1, 60, 2):
        writes = staging(1, content("/large", version, INLINE + 1))
        added = storing(store, blob("/small", version, 10), blob("/large", version, INLINE + 1, 1))
        store.commit([*writes, added])
        store.commit([dropping(store, ("/small", version), ("/large", version))])
    stop.set()
    reader.join()
    assert not wrong
    assert store.damaged == []


def test_second_reader_does_not_report_a_dropped_page_as_damaged(store: LmdbPageStore) -> None:
    for name in ("/large", "/small"):
        put(store, name, 1, INLINE + 1 if name == "/large" else 1)
    store._checkpoint()
    # As another process has it, which sees the index alone.
    files, places = PageFiles(store.path / "pages", make=False), SegmentReader(store.path / "segments")
    other = page_reader.PageReader(store._environment, store._pending.tables, files, places)
    assert other.get("/large", 1) == content("/large", 1, INLINE + 1)
    store.commit([dropping(store, ("/large", 1), ("/small", 1))])
    assert (other.get("/large", 1), other.damaged) == (None, [])
    files.close()


# Damage


def test_truncated_page_file_is_reported_as_damaged(store: LmdbPageStore) -> None:
    put(store, "/a", 1, INLINE + 1)
    os.truncate(page_file(store, "/a", 1), 1000)
    assert store.read("/a", 1, 0, 500) == content("/a", 1, INLINE + 1)[:500]
    assert store.read("/a", 1, 900, 500) is None
    assert store.get("/a", 1) is None
    assert store.damaged == [Dropped("/a", 1)]
    assert not verify(store, "/a", 1)


@pytest.mark.parametrize(
    ("number", "is_damage"),
    [
        (errno.EMFILE, False),
        (errno.ENFILE, False),
        (errno.ENOMEM, False),
        (errno.EIO, True),
        (errno.EACCES, True),
    ],
)
def test_read_returns_none_if_the_page_file_cannot_be_opened(
    store: LmdbPageStore, number: int, is_damage: bool
) -> None:
    put(store, "/a", 1, INLINE + 1)
    with failing(os, "open", number):
        assert store.get("/a", 1) is None
        assert list(store.get_each([("/a", 1)])) == [None]
        assert store.read("/a", 1, 0, 9) is None
    assert store.damaged == ([Dropped("/a", 1)] if is_damage else [])
    assert store.get("/a", 1) == content("/a", 1, INLINE + 1)


def test_verify_finds_a_changed_digest_list(store: LmdbPageStore) -> None:
    put(store, "/p", 1, CHUNK + 1)
    key = page_tables.record_key("/p", 1)
    store._checkpoint()
    with store._environment.begin(write=True, db=store._pending.tables.lists) as txn:
        txn.put(key, b"x" * 64)
    assert not verify(store, "/p", 1)


# Changes


def test_the_log_keeps_the_last_changes(opener: Opener) -> None:
    store = opener()
    most, step = page_index.LOG_MAX_CHANGES, page_index._TRIM_CHANGES
    assert store.changes(0, 10) == []
    results = store.commit([storing(store, blob("/p", version, 1)) for version in range(1, most + 1)])
    made = [result.change for result in results]
    assert store.changes(0, most) == made
    count, oldest = most, 0
    for more in (1, step - 1, 1, 30):
        versions = range(count + 1, count + more + 1)
        made += [r.change for r in store.commit([storing(store, blob("/p", each, 1)) for each in versions])]
        count += more
        if count - oldest > most:
            oldest = count - most + step
        assert store.changes(oldest, 2) == made[oldest : oldest + 2]
        assert store.changes(oldest - 1, 2) is None
    store = opener()
    assert store.number == count
    assert store.changes(count, 10) == []
    assert store.changes(count - 3, 10) == made[-3:]
    assert store.changes(oldest, 5000) == made[oldest:]
    assert store.changes(oldest - 1, 10) is None
    assert store.changes(count + 1, 10) is None


def test_the_log_is_bounded_in_bytes(opener: Opener, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(page_index, "LOG_MAX_BYTES", 1000)
    store = opener()
    for version in range(1, 21):
        put(store, "/p", version, 1)
    reached = next(since for since in range(21) if store.changes(since, 1) is not None)
    assert 5 < reached < 19
    assert 800 < store._counters.state.log_bytes <= 1000
    # One change alone may be over the bound.
    store.commit([storing(store, *(blob(f"/{number}", 30, 1) for number in range(20)))])
    assert store.changes(20, 9) == store.changes(20, 1)
    assert store.changes(19, 9) is None
    assert store._counters.state.log_bytes > 1000


def test_change_list_is_limited_to_the_message_size(
    store: LmdbPageStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(page_reader, "CHANGES_MAX_BYTES", 200)
    for version in range(1, 11):
        put(store, "/p", version, 1)
    found = store.changes(4, 100)
    assert found is not None
    assert [change.number for change in found] == [5, 6]
    monkeypatch.setattr(page_reader, "CHANGES_MAX_BYTES", 1)
    assert [change.number for change in store.changes(4, 100) or []] == [5]


def test_trimming_the_log_reads_only_entries_from_before_the_start(
    opener: Opener, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(page_index, "LOG_MAX_BYTES", 1000)
    put(opener(), "/earlier", 1, 1)
    store, get, read = opener(), page_index.Edits.get, []
    monkeypatch.setattr(page_index.Edits, "get", lambda self, *entry: read.append(entry) or get(self, *entry))
    for version in range(2, 40):
        put(store, "/p" * version, version, 1)
    assert read == [("changes", page_tables.change_key(1))]
    kept = next(filter(None, (store.changes(since, 100) for since in range(40))))
    assert store._counters.state.log_bytes == sum(len(encode(change)) for change in kept)
