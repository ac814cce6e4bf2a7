"""Pages that go by themselves: when they do, and all that keeps them."""

import pytest

from dws.catalog.consistency import check_catalog
from dws.protocol.limits import BATCH_MAX_PAGES
from dws.protocol.messages import Stat
from tests.balancer.desk import Desk, page, record


@pytest.fixture
def desk() -> Desk:
    """With /a, whose end is 2 to 3 s away."""
    desk = Desk("web-1", "web-2")
    desk.wait(0.1)
    put(desk, 1, "/a", keep_s=2)
    desk.fsync()
    return desk


def put(desk: Desk, number: int, *names: str, data: bytes = b"bytes", keep_s: float = 0.0) -> None:
    """Up to its decision, which is not durable yet."""
    reserved = desk.reserve(number, *(page(name, data) for name in names), keep_s=keep_s)
    if reserved.primary is not None:
        for figure in desk.figures.values():
            desk.store_on(figure, *(record(name, reserved.version, data) for name in names))
    desk.await_(number)


def is_there_after(desk: Desk, seconds: float) -> bool:
    desk.wait(seconds)
    desk.fsync()
    check_catalog(desk.balancer.catalog)
    return bool(desk.version("/a"))


def test_expired_page_is_removed_and_then_its_copies_are_deleted(desk: Desk) -> None:
    assert desk.get(Stat(["/a"])).pages[0].record.expires == 1_800_001_003
    assert is_there_after(desk, 2.8)
    assert not is_there_after(desk, 0.2)
    desk.work(desk.config.garbage_s + 1)
    assert not any(figure.held for figure in desk.figures.values())
    assert not list(desk.store.load())


@pytest.mark.parametrize("data", [b"bytes", b"others"])
@pytest.mark.parametrize("keep_s", [0, 6])
def test_pending_put_overrides_the_previous_expiry(desk: Desk, data: bytes, keep_s: float) -> None:
    version = desk.version("/a")
    put(desk, 2, "/a", data=data, keep_s=keep_s)
    assert is_there_after(desk, 4)
    assert is_there_after(desk, 1)
    assert (desk.version("/a") == version) == (data == b"bytes")
    assert desk.balancer.catalog.pages["/a"].holders == (1, 2)
    assert is_there_after(desk, 3) == (not keep_s)


def test_last_of_several_pending_expiry_changes_wins(desk: Desk) -> None:
    put(desk, 2, "/a")
    desk.fsync()
    put(desk, 3, "/a", keep_s=1)
    put(desk, 4, "/a")
    desk.fsync()
    assert is_there_after(desk, 4)


def test_extending_a_page_with_a_pending_expiry_removal_conflicts(desk: Desk) -> None:
    desk.wait(3)
    put(desk, 2, "/a", keep_s=60)
    desk.fsync()
    assert desk.outcome(2).state == "conflict"


def test_reserve_alone_does_not_change_the_expiry(desk: Desk) -> None:
    desk.reserve(2, page("/a"), keep_s=60)
    assert not desk.handed


def test_abandoned_put_sets_no_expiry_on_a_page_made_permanent_later(desk: Desk) -> None:
    abandoned = desk.reserve(2, page("/a"), page("/b"), keep_s=1)
    put(desk, 3, "/a")
    for figure in desk.figures.values():
        desk.store_on(figure, record("/b", abandoned.version))
    desk.fsync()
    assert is_there_after(desk, 4)


def test_after_a_restart_nothing_expires_before_a_server_vouches_for_the_catalog(desk: Desk) -> None:
    again = Desk(store=desk.store)
    text = again.reserve(2, page("/b"), keep_s=1).text
    assert text == "the balancer is starting and cannot set expiry times yet"
    assert is_there_after(again, 4)
    again.figures = desk.figures
    for figure in again.figures.values():
        again.rejoin(figure)
    assert not is_there_after(again, 0.2)


@pytest.mark.parametrize("is_set_back", [True, False])
def test_a_clock_that_jumps_ahead_is_not_believed_at_once(desk: Desk, is_set_back: bool) -> None:
    put(desk, 2, "/a", keep_s=86_400)
    desk.fsync()
    desk.wall_offset_s += 1e6
    assert is_there_after(desk, 1)
    assert any("the clock jumped ahead by 1,000,000 s" in line for line in desk.log)
    desk.wall_offset_s -= 1e6 if is_set_back else 0
    desk.now += 80_000 if is_set_back else 100_000
    assert is_there_after(desk, 0.2) == is_set_back


def test_expired_pages_are_removed_one_batch_at_a_time(desk: Desk) -> None:
    put(desk, 2, *(f"/{number}" for number in range(BATCH_MAX_PAGES)), keep_s=2)
    desk.fsync()
    desk.wait(4)
    assert [len(decision.removes) for decision in desk.handed] == [BATCH_MAX_PAGES]
    desk.fsync()
    assert not is_there_after(desk, 0.1)
    assert not desk.balancer.catalog.pages
