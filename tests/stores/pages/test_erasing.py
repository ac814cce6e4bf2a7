"""Erasing removes the bytes of deleted pages from every file of a page store."""

import os
from pathlib import Path

import pytest

from dws.errors import Refused
from dws.protocol.messages import Wiped
from dws.stores.interface import Damaged, EraseStep, SetAside
from dws.stores.pages import erasing, page_store, segments
from dws.stores.pages.page_store import LmdbPageStore
from tests.stores.disk_space import DiskSpace
from tests.stores.pages.samples import (
    INLINE,
    Opener,
    blob,
    content,
    dropping,
    page_file,
    put,
    spoil_byte,
    spoil_small,
    storing,
)

SIZE = 1000
NEIGHBOURS = ["/a/live", "/ab", "/b"]


@pytest.fixture(autouse=True)
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(page_store, "_MOVED_ERASING_BYTES", SIZE)
    monkeypatch.setattr(erasing, "_STEP_PAGES", 1)
    monkeypatch.setattr(erasing, "_STEP_QUARANTINED", 1)


def erase(store: LmdbPageStore, target: str, steps: int = 100) -> list[str] | None:
    """Return what remains, or None if `steps` are too few. Only version 1 may leave the quarantine."""
    wiped, remains = Wiped(b""), []
    for _ in range(steps):
        unwanted = [page for page in wiped.quarantined if page.version == 1]
        wiped = store.commit([EraseStep(target, wiped.after, unwanted)])[0].wiped
        remains += wiped.remains
        if not wiped.after:
            return remains
    return None


def is_on_disk(store: LmdbPageStore, name: str, version: int = 1) -> bool:
    sample = content(name, version, SIZE)[1:]
    return any(sample in path.read_bytes() for path in store.path.rglob("*") if path.is_file())


def delete_a_secret(store: LmdbPageStore) -> None:
    store.commit([storing(store, *(blob(name, 1, SIZE) for name in ["/a/secret", *NEIGHBOURS]))])
    store.commit([dropping(store, ("/a/secret", 1))])
    assert is_on_disk(store, "/a/secret")


def has_neighbours(store: LmdbPageStore) -> bool:
    return all(store.get(name, 1) == content(name, 1, SIZE) for name in NEIGHBOURS)


@pytest.mark.parametrize("steps", [3, 4, 6, 100])
def test_erasure_can_be_repeated_after_a_crash(opener: Opener, steps: int) -> None:
    store = opener()
    delete_a_secret(store)
    erase(store, "/a/", steps)
    store._failure = Refused("killed")
    store = opener()
    assert erase(store, "/a/secret") == []
    assert has_neighbours(store) and not is_on_disk(store, "/a/secret")


def test_store_opens_after_its_only_segment_was_erased(opener: Opener) -> None:
    store = opener()
    put(store, "/a", 1, SIZE)
    store.commit([dropping(store, ("/a", 1))])
    assert erase(store, "/") == [] and not is_on_disk(store, "/a")
    identity, store._failure = store.identity, Refused("killed")
    store = opener(told=False)
    assert store.identity.cluster == identity.cluster and not put(store, "/b", 2, SIZE).code


def test_page_that_compaction_has_moved_is_erased(store: LmdbPageStore) -> None:
    delete_a_secret(store)
    erase(store, "/a/secret")
    store.commit([dropping(store, ("/a/live", 1))])
    assert erase(store, "/a/") == [] and not is_on_disk(store, "/a/live")


def test_segments_without_deleted_pages_of_the_target_are_not_rewritten(store: LmdbPageStore) -> None:
    delete_a_secret(store)
    assert erase(store, "/b") == erase(store, "/a/sec") == []
    assert os.listdir(store.path / "segments") == ["00000000"]


def test_only_unwanted_versions_of_the_target_leave_the_quarantine(store: LmdbPageStore) -> None:
    pages = [("/a/small", 1), ("/a/small", 2), ("/b", 1), ("/a/large", 1)]
    for page in pages[:-1]:
        put(store, *page, SIZE)
        spoil_small(store, *page)
    put(store, "/a/large", 1, INLINE + 1)
    spoil_byte(page_file(store, "/a/large", 1), 0)
    store.commit([SetAside([Damaged(*page, 0, "corrupt") for page in pages])])
    assert erase(store, "/a") == []
    assert [is_on_disk(store, *page) for page in pages] == [False, True, True, False]
    assert store.quarantine.counters == {"pages": 2, "bytes": 2 * SIZE, "evicted": 0}


@pytest.mark.parametrize("damaged_text", [b"dws5", b"text/html"])
def test_erasure_names_the_files_that_it_cannot_clean(store: LmdbPageStore, damaged_text: bytes) -> None:
    delete_a_secret(store)
    segment = store.path / "segments" / "00000000"
    with segment.open("r+b") as file:
        os.pwrite(file.fileno(), b"\xff", file.read().index(damaged_text))
    (store.path / "quarantine" / f"{0:032x}-{1:016x}.page").touch()
    (store.path / "aside" / "1").mkdir(parents=True)
    unknown, aside = erase(store, "/a/")
    assert "unknown page" in unknown and not segment.exists() and "aside" in aside
    assert has_neighbours(store)


def test_erasure_uses_the_reserve_of_a_full_disk(
    store: LmdbPageStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    delete_a_secret(store)
    disk = DiskSpace(0)
    monkeypatch.setattr(os, "statvfs", lambda _: disk)
    assert "the disk is full" in erase(store, "/a/")[0]
    disk.f_bavail = page_store.DISK_RESERVE_BYTES // 2
    assert erase(store, "/a/") == [] and not is_on_disk(store, "/a/secret")


def test_invalid_cursor_is_refused(store: LmdbPageStore) -> None:
    assert store.commit([EraseStep("/", b"?", [])])[0].code == "bad-request"


def test_reader_closes_a_segment_that_another_process_has_deleted(tmp_path: Path) -> None:
    reader = segments.SegmentReader(tmp_path)
    reader.path(0).write_bytes(b"x")
    assert reader.read(0, 0, 1) == b"x"
    reader.path(0).unlink()
    reader.close_deleted()
    with pytest.raises(FileNotFoundError):
        reader.read(0, 0, 1)


def test_erasure_deletes_orphaned_files_that_the_start_left(opener: Opener) -> None:
    page_file(opener(), "/a/secret", 1).write_bytes(content("/a/secret", 1, SIZE))
    store = opener(is_checked=False)
    assert erase(store, "/a/secret") == []
    assert not is_on_disk(store, "/a/secret")
