"""A stored entry gives back the record that it was made from."""

from hypothesis import given
from hypothesis import strategies as st

from dws.catalog.catalog import Catalog
from dws.catalog.entries import (
    decode_entry,
    entry_of,
    with_holders,
)
from dws.protocol.limits import CONTENT_TYPE_MAX, PAGE_MAX_BYTES
from dws.protocol.messages import Record, decode_record, encode
from tests.balancer.catalogs import hide

#: Of each length that UTF-8 has.
LETTERS = "\0/a\x7fé€😀"
#: All that a message may bring.
RECORDS = st.builds(
    Record,
    name=st.text(LETTERS, min_size=1, max_size=20),
    version=st.integers(0, (1 << 64) - 1),
    batch=st.binary(min_size=16, max_size=16),
    size=st.integers(0, PAGE_MAX_BYTES),
    digest=st.binary(min_size=32, max_size=32),
    list_digest=st.binary(max_size=32),
    content_type=st.text(LETTERS, max_size=CONTENT_TYPE_MAX),
    modified=st.floats(-62_135_596_800, 253_402_300_799),
    format=st.integers(-(1 << 63), (1 << 64) - 1),
    copies=st.integers(0, 16),
)


@given(RECORDS)
def test_a_record_survives_storage_as_an_entry(record: Record) -> None:
    assert decode_record(encode(record)) == record
    entry = with_holders(decode_entry(encode(entry_of(record, None))), (3, 7))
    assert (entry.record(record.name), entry.holders) == (record, (3, 7))


def test_pages_are_a_mapping_of_entries() -> None:
    record = Record("/a", 5, bytes(16), 3, bytes(32), b"", "text/plain", 1.5, 1)
    pages = (catalog := Catalog([record])).pages
    assert list(pages) == ["/a"] and len(pages) == 1 and "/a" in pages and "/b" not in pages
    assert pages["/a"].record("/a") == record
    hide(catalog, "/a", 0.0)
    assert not pages and pages.get("/a") is None
