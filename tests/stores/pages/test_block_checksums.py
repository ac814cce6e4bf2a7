"""The page store saves the block checksums of large pages, and a damaged table never yields wrong ones."""

import os
import sys

import pytest
from awscrt.checksums import crc32c
from blake3 import blake3

from dws.stores.interface import WriteStaged
from dws.stores.pages.block_checksums import BLOCK_BYTES, load_checksums
from tests.stores.pages.samples import CHUNK, INLINE, blob, codes, content, put, storing, verify
from tests.stores.pages.test_fragments import WHOLE, join, put_parts


def saved(store, data):
    return load_checksums(store.path, blake3(data).digest(), 0)


def expected(data):
    runs = (data[at - at % CHUNK : at + BLOCK_BYTES] for at in range(0, len(data), BLOCK_BYTES))
    crcs = b"".join(crc32c(run).to_bytes(4, sys.byteorder) for run in runs)
    return crcs + bytes(-len(crcs) % 64)


@pytest.mark.parametrize("size", [INLINE + 1, CHUNK, 2 * CHUNK + 5])
def test_uploaded_page_has_checksums_after_its_commit(store, size):
    put(store, "/a", 1, size)
    assert saved(store, data := content("/a", 1, size)) == expected(data)


def test_page_of_linked_parts_has_checksums_across_its_fragments(store):
    join(store, put_parts(store))
    assert saved(store, WHOLE) == expected(WHOLE)


def test_bytes_that_were_overwritten_during_an_upload_leave_no_checksums(store):
    data = content("/a", 1, CHUNK)
    writes = [WriteStaged(7, 0, bytes(9) + data[9:]), WriteStaged(7, 0, data[:9])]
    assert not any(codes(store.commit([*writes, storing(store, blob("/a", 1, CHUNK, 7))])))
    assert verify(store, "/a", 1) and not saved(store, data)


def test_page_is_stored_if_the_table_cannot_be_written(store):
    (store.path / "checksums").mkdir()
    assert not put(store, "/a", 1, CHUNK).code and verify(store, "/a", 1)


def test_any_damaged_byte_of_an_entry_hides_only_that_entry(store):
    put(store, "/a", 1, 2 * CHUNK)
    data = content("/a", 1, 2 * CHUNK)
    first, digest = expected(data)[:64], blake3(data).digest()
    with (store.path / "checksums").open("r+b", buffering=0) as table:
        size = table.seek(0, os.SEEK_END)
        for offset in range(size - 68, size):
            byte = os.pread(table.fileno(), 1, offset)
            os.pwrite(table.fileno(), bytes([byte[0] ^ 1]), offset)
            assert load_checksums(store.path, digest, 0) == first
            os.pwrite(table.fileno(), byte, offset)


def test_entry_is_not_used_for_another_page_with_the_same_slot(store):
    put(store, "/a", 1, CHUNK)
    digest = blake3(content("/a", 1, CHUNK)).digest()
    assert load_checksums(store.path, digest, 0) and not load_checksums(store.path, digest[:4] + bytes(28), 0)
