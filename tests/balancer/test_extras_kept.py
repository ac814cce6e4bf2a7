"""Which extra the catalog keeps of a page, and when it makes a page another one."""

import pytest
from msgspec.structs import replace

from dws.protocol.extras import pack_extra
from dws.protocol.messages import List, Stat
from tests.balancer.desk import Desk, page, record

ONE, OTHER = pack_extra({"a": "1"}), pack_extra({"a": "2"})


def desk_with(names: list[str], reserved: bytes, stored: tuple[bytes, bytes]) -> Desk:
    desk = Desk("web-1", "web-2")
    version = desk.reserve(1, *(replace(page(name), packed_extra=reserved) for name in names)).version
    for figure, extra in zip(desk.figures.values(), stored, strict=True):
        desk.store_on(figure, *(replace(record(name, version), packed_extra=extra) for name in names))
    desk.fsync()
    return desk


@pytest.mark.parametrize(
    ("names", "reserved", "stored", "kept"),
    [
        pytest.param(["/a"], ONE, (ONE, ONE), ONE, id="told to all"),
        pytest.param(["/a"], ONE, (b"", b""), ONE, id="servers of an earlier release"),
        pytest.param(["/a"], b"", (ONE, b""), ONE, id="late, and a backup of an earlier release"),
        pytest.param(["/a", "/b"], b"", (ONE, ONE), b"", id="late ones of many would have no bound"),
    ],
)
def test_catalog_keeps_reserved_extra_or_late_extra_of_a_single_page(
    names: list[str], reserved: bytes, stored: tuple[bytes, bytes], kept: bytes
) -> None:
    desk = desk_with(names, reserved, stored)
    told = [desk.get(Stat(["/a"])).pages[0].record, *desk.get(List("/", "", 9)).records, *desk.store.load()]
    assert {each.packed_extra for each in told} == {kept}


@pytest.mark.parametrize(("extra", "skip"), [(ONE, [0]), (OTHER, []), (b"", [])])
def test_only_a_page_with_the_same_extra_is_skipped(extra: bytes, skip: list[int]) -> None:
    desk = desk_with(["/a"], ONE, (ONE, ONE))
    assert desk.reserve(2, replace(page("/a"), packed_extra=extra)).skip == skip


def test_extras_that_are_malformed_or_too_much_for_one_decision_are_refused() -> None:
    desk = Desk("web-1", "web-2")
    assert desk.reserve(1, replace(page("/a"), packed_extra=b"a=b")).code == "bad-request"
    full = pack_extra({"a": "x" * 4090})
    pages = [replace(page(f"/{number}"), packed_extra=full) for number in range(256)]
    assert "(limit: 1,048,576)" in desk.reserve(2, *pages).text
    assert desk.reserve(3, *pages[1:]).primary is not None
