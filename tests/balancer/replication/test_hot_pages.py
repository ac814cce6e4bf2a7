"""Pages that many want get more copies, within bounds, and lose them when nobody does."""

from collections import Counter

import pytest
from msgspec.structs import replace

from dws.protocol.messages import HotPage, Locate, Status
from tests.balancer.desk import HASTY, Desk

CONFIG = replace(HASTY, period_s=3.0, garbage_s=1.0, hot_visits=100, hot_keep_s=10.0, hot_bytes=3_000)


@pytest.fixture
def desk() -> Desk:
    """There is room for the further copies of one page."""
    desk = Desk("a", "b", "c", "d", "e", config=CONFIG)
    for number, name in enumerate(("/one", "/other"), 1):
        desk.put(number, name, bytes(1_000), on=("a", "b"))
    desk.take_jobs()
    return desk


def visited(desk: Desk, seconds: float, one: int = 0, other: int = 0) -> tuple[int, int]:
    """Both pages' copies after so long with so many visits a period, which two servers share."""
    for name in "ab":
        desk.figures[name].demand = {"/one": one // 2, "/other": other // 2}
    desk.work(seconds)
    return len(desk.holders("/one")), len(desk.holders("/other"))


def test_a_page_has_more_copies_for_as_long_as_it_is_hot(desk: Desk) -> None:
    assert visited(desk, 6, one=98) == (2, 2)
    assert visited(desk, 6, one=100) == (4, 2)
    told = desk.get(Status())
    assert told.hot == [HotPage("/one", 100, 1_000, 4, 4)] and not told.repair.surplus + told.repair.missing
    readers = Counter(each[4][0] for each in desk.get(Locate(["/one"] * 1_000)).pages)
    assert len(readers) == 4 and min(readers.values()) > 230
    assert visited(desk, 15, one=50) == (4, 2)
    assert visited(desk, 17, one=48) == (2, 2)


def test_alternating_hot_pages_do_not_cause_replica_thrashing(desk: Desk) -> None:
    for _ in range(3):
        assert visited(desk, 6, one=200) == visited(desk, 6, other=900) == (4, 2)
    assert visited(desk, 12, other=900) == (2, 4)


def test_page_that_becomes_hot_again_keeps_extra_copies_longer(desk: Desk) -> None:
    for after_a_pause in (2, 4):
        visited(desk, 6, one=200)
        assert visited(desk, 17) == (after_a_pause, 2)


def test_new_version_of_a_hot_page_gets_extra_copies_within_the_budget(desk: Desk) -> None:
    visited(desk, 6, one=200)
    for size_bytes, copies in ((1_500, 4), (1_501, 2)):
        desk.put(size_bytes, "/one", bytes(size_bytes), on=("a", "b"))
        desk.take_jobs()
        assert visited(desk, 6, one=200) == (copies, 2)


def test_excess_copies_are_dropped_from_both_hot_and_cold_pages(desk: Desk) -> None:
    visited(desk, 6, one=200)
    for figure in desk.figures.values():
        desk.store_on(figure, *desk.figures["a"].held.values())
    assert visited(desk, 8, one=200) == (4, 2)
