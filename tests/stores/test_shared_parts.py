"""The space that an object takes together with the parts of its multipart upload."""

import errno
import os
from collections.abc import Iterator
from contextlib import closing, nullcontext
from pathlib import Path

import pytest
from msgspec.structs import replace

from dws.protocol.names import MULTIPART_PARTS
from dws.stores.interface import DiscardStaged, LinkStaged, Part
from dws.stores.pages.page_store import LmdbPageStore
from tests.stores.interruptions import failing
from tests.stores.pages.samples import CHUNK, codes, content, dropping, put, storing
from tests.stores.pages.test_fragments import blob_of, writes_of

PARTS = {f"{MULTIPART_PARTS}shop/id/00001": 2 * CHUNK + 7, f"{MULTIPART_PARTS}shop/id/00002": CHUNK}
FIRST, SIZE, FREE = next(iter(PARTS)), sum(PARTS.values()), CHUNK // 2
WHOLE = b"".join(content(name, 1, size) for name, size in PARTS.items())


@pytest.fixture
def tight(tmp_path: Path) -> Iterator[LmdbPageStore]:
    """Yield a store with the parts, whose quota leaves less room than any of them takes."""
    with closing(LmdbPageStore(tmp_path, quota_bytes=SIZE + FREE)) as store:
        for name, size in PARTS.items():
            put(store, name, 1, size)
        yield store


@pytest.mark.parametrize("object_goes_first", [False, True])
def test_object_and_its_parts_count_once(tight: LmdbPageStore, object_goes_first: bool) -> None:
    deletions = [dropping(tight, (name, 1)) for name in PARTS]
    steps = [*writes_of(PARTS), storing(tight, blob_of("/whole", WHOLE, 5))]
    for step in [*steps, *([dropping(tight, ("/whole", 2))] if object_goes_first else deletions)]:
        assert codes(tight.commit([step])) == [""]
        assert tight.usage()[1:] == (SIZE, FREE)
    assert object_goes_first or tight.get("/whole", 2) == WHOLE
    tight.commit([*deletions, dropping(tight, ("/whole", 2))])
    assert tight.usage() == (0, 0, SIZE + FREE)


@pytest.mark.parametrize("is_damaged", [False, True])
def test_parts_still_count_once_after_a_restart(tight: LmdbPageStore, is_damaged: bool) -> None:
    tight.commit([*writes_of(PARTS), storing(tight, blob_of("/whole", WHOLE, 5))])
    tight.commit([dropping(tight, (FIRST, 1))])
    tight.close()
    file = tight.path / "shared-parts"
    if is_damaged:
        file.write_bytes(b"\xc1")
    with closing(LmdbPageStore(tight.path, quota_bytes=SIZE + FREE)) as store:
        assert store.usage().bytes_stored == SIZE + is_damaged * CHUNK
        store.commit([dropping(store, *((name, 1) for name in PARTS))])
        assert store.usage() == (1, SIZE, FREE)
    assert not file.exists()


def test_object_of_a_single_part_counts_once(tight: LmdbPageStore) -> None:
    steps = [LinkStaged(5, Part(FIRST, 1, chunk, 1), chunk == 2) for chunk in range(3)]
    blob = blob_of("/whole", WHOLE[: PARTS[FIRST]], 5)
    assert not any(codes(tight.commit([*steps, storing(tight, blob)])))
    assert tight.usage() == (3, SIZE, FREE)


@pytest.mark.parametrize("reason", ["no hard links", "used twice", "used by another object", "not a part"])
def test_other_ranges_need_space(tight: LmdbPageStore, reason: str) -> None:
    write = next(writes_of(PARTS))
    if reason == "not a part":
        tight.quota_bytes += CHUNK
        put(tight, "/page", 1, CHUNK)
        write = next(writes_of({"/page": CHUNK}))
    elif reason != "no hard links":
        assert codes(tight.commit([write])) == [""]
        write = replace(write, offset=CHUNK) if reason == "used twice" else replace(write, handle=6)
    with failing(os, "link", errno.EPERM) if reason == "no hard links" else nullcontext():
        assert codes(tight.commit([write])) == ["full"]
    assert tight.usage().bytes_free == FREE


def test_parts_can_be_linked_again_after_an_abandoned_completion(tight: LmdbPageStore) -> None:
    writes = list(writes_of(PARTS))
    again = [replace(write, handle=6) for write in writes]
    assert not any(codes(tight.commit([*writes, DiscardStaged([5]), *again])))
    assert tight.usage()[1:] == (SIZE, FREE)
