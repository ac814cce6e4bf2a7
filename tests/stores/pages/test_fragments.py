"""Pages that adopt the files of other pages, and are stored as directories of fragments."""

import errno
import os
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from blake3 import blake3
from msgspec.structs import replace

from dws.protocol.messages import Dropped, Span
from dws.stores.disk.syncs import SYNCS_MAX
from dws.stores.interface import GOOD, WRONG, Blob, Damaged, LinkStaged, Part, SetAside, WriteStaged
from dws.stores.pages.consistency_check import look
from dws.stores.pages.page_files import OPEN_FILES_MAX
from dws.stores.pages.page_store import LmdbPageStore
from tests.stores.interruptions import failing
from tests.stores.pages.samples import (
    CHUNK,
    INLINE,
    QUOTA,
    codes,
    content,
    digests_of,
    dropping,
    page_file,
    put,
    record_of,
    spoil_byte,
    storing,
    verify,
)

PARTS = {"/a": CHUNK + 7, "/small": 10, "/b": INLINE + 1, "/c": 2 * CHUNK}
WHOLE = b"".join(content(name, 1, size) for name, size in PARTS.items())


def blob_of(name: str, data: bytes, handle: int) -> Blob:
    listed = digests_of(data)
    digests = {"digest": blake3(data).digest(), "list_digest": blake3(listed).digest()}
    return Blob(replace(record_of(name, 2, 0), size=len(data), **digests), None, handle, listed)


def writes_of(parts: dict[str, int]) -> Iterator[WriteStaged]:
    offset = 0
    for name, size in parts.items():
        data = content(name, 1, size)
        for start in range(0, size, CHUNK):
            piece = data[start : start + CHUNK]
            origin = Span(name, 1, start, start + len(piece)) if size > INLINE else None
            yield WriteStaged(5, offset + start, piece, origin)
        offset += size


def put_parts(store: LmdbPageStore) -> list[WriteStaged]:
    for name, size in PARTS.items():
        put(store, name, 1, size)
    return list(writes_of(PARTS))


def join(store: LmdbPageStore, writes: list[WriteStaged]) -> list[Path]:
    """Store WHOLE as /whole, and return its files."""
    assert not any(codes(store.commit([*writes, storing(store, blob_of("/whole", WHOLE, 5))])))
    assert store.get("/whole", 2) == WHOLE and verify(store, "/whole", 2)
    return sorted(page_file(store, "/whole", 2).glob("*"))


def links(files: list[Path]) -> list[int]:
    return [file.stat().st_nlink for file in files]


def test_a_page_adopts_its_parts_and_outlives_them(store: LmdbPageStore) -> None:
    files = join(store, put_parts(store))
    assert links(files) == [2, 1, 2, 2]
    store.commit([dropping(store, *((name, 1) for name in PARTS))])
    assert store.usage()[:2] == (1, len(WHOLE))
    for start in (0, CHUNK + 6, CHUNK + 7, CHUNK + 17, len(WHOLE) - 1, len(WHOLE)):
        for length in (0, 1, 12, CHUNK):
            assert store.read("/whole", 2, start, length) == WHOLE[start : start + length]
    assert store.check([Part("/whole", 2, 0, 4)]) == [GOOD]
    store.commit([dropping(store, ("/whole", 2))])
    assert not [*store.path.glob("pages/*/*"), *store.path.glob("staging/*")]


def test_a_part_that_cannot_be_linked_is_written(store: LmdbPageStore) -> None:
    writes = put_parts(store)
    with failing(os, "link", errno.EPERM):
        assert links(join(store, writes)) == [1, 1, 1]


@pytest.mark.parametrize("is_repaired", [False, True])
def test_only_the_verified_start_of_a_damaged_part_is_adopted(
    store: LmdbPageStore, is_repaired: bool
) -> None:
    *writes, last = put_parts(store)
    spoil_byte(page_file(store, "/c", 1), CHUNK)
    store.commit(writes)
    if is_repaired:
        store.commit([SetAside([Damaged("/c", 1, 1, "wrong")])])
        put(store, "/c", 1, PARTS["/c"])
    assert links(join(store, [last if is_repaired else replace(last, origin=None)]))[-2:] == [2, 1]


def test_a_copy_links_every_fragment_and_damage_is_reported_for_all_sharers(store: LmdbPageStore) -> None:
    files = join(store, put_parts(store))
    steps = [LinkStaged(6, Part("/whole", 2, chunk, 1), chunk == 3) for chunk in range(4)]
    assert not any(codes(store.commit([*steps, storing(store, blob_of("/copy", WHOLE, 6))])))
    assert links(files) == [3, 2, 3, 3] and store.get("/copy", 2) == WHOLE
    spoil_byte(files[1], 3)
    assert store.check([Part("/whole", 2, chunk, 1) for chunk in range(3)]) == [GOOD, WRONG, GOOD]
    store.commit([SetAside([Damaged("/whole", 2, 1, "wrong")])])
    assert Dropped("/copy", 2) in store.take_damaged()
    assert store.quarantine.counters["bytes"] == len(WHOLE) and not page_file(store, "/whole", 2).exists()


@pytest.mark.parametrize("damage", [os.unlink, lambda file: os.truncate(file, 5)])
def test_a_missing_or_short_fragment_is_damage(tmp_path: Path, damage: object) -> None:
    with closing(LmdbPageStore(tmp_path, quota_bytes=QUOTA)) as store:
        assert callable(damage)
        damage(join(store, put_parts(store))[1])
        assert store.read("/whole", 2, CHUNK, 100) is None and not verify(store, "/whole", 2)
        assert store.take_damaged() == [Dropped("/whole", 2)]
    assert look(tmp_path, 60.0).damaged == [("/whole", 2)]


def test_opening_deletes_the_fragments_that_a_crash_left(tmp_path: Path) -> None:
    with closing(LmdbPageStore(tmp_path, quota_bytes=QUOTA)) as store:
        writes = put_parts(store)
        join(store, writes)
    assert not look(tmp_path, 60.0).damaged
    with closing(LmdbPageStore(tmp_path, quota_bytes=QUOTA)) as store:
        assert verify(store, "/whole", 2)
        store.commit([dropping(store, ("/whole", 2)), *writes])
        # A crash leaves staged directories, and may leave one in `pages` without a record.
        [staged] = tmp_path.glob("staging/*")
        staged.rename(page_file(store, "/whole", 2))
        store.commit([replace(write, handle=6) for write in writes])
    with closing(LmdbPageStore(tmp_path, quota_bytes=QUOTA)) as store:
        assert not any(tmp_path.glob("staging/*"))
        assert links(list(tmp_path.glob("pages/*/*"))) == [1, 1, 1]


def test_open_files_do_not_grow_with_the_fragments(store: LmdbPageStore) -> None:
    put(store, "/b", 1, INLINE + 1)
    [write], count = writes_of({"/b": INLINE + 1}), OPEN_FILES_MAX + 10
    before, data = len(os.listdir("/proc/self/fd")), bytes(write.data) * count
    store.commit([replace(write, offset=number * len(write.data)) for number in range(count)])
    assert len(os.listdir("/proc/self/fd")) <= before + 1 + SYNCS_MAX
    assert codes(store.commit([storing(store, blob_of("/whole", data, 5))])) == [""]
    assert store.get("/whole", 2) == data
    assert len(os.listdir("/proc/self/fd")) <= before + OPEN_FILES_MAX
