"""The copies of pages follow a change of their number, and lie on different hosts."""

import pytest

from dws.balancer.core.events import CopiesChanged
from tests.balancer.desk import Desk, page, record


@pytest.mark.parametrize("copies_before", [1, 2])
def test_old_and_new_pages_get_a_copy_on_the_second_host(copies_before: int) -> None:
    desk = Desk()
    disks = [desk.join(name, host="127.0.0.2") for name in ("a", "a-disk2")]
    desk.happen(CopiesChanged(copies_before))
    names = [f"/{number}" for number in range(8)]
    for number, name in enumerate(names, 1):
        reserved = desk.reserve(number, page(name), copies=0)
        for disk in disks[:copies_before]:
            desk.store_on(disk, record(name, reserved.version))
        desk.fsync()
    second = desk.join("b", host="127.0.0.3")
    desk.happen(CopiesChanged(2))
    assert all(second.no in desk.balancer.placement.targets(1, 2, set()) for _ in names)
    desk.work(80)
    assert all(len(holders) == 2 and "b" in holders for holders in map(desk.holders, names))
    desk.happen(CopiesChanged(1))
    desk.work(80)
    assert all(len(desk.holders(name)) == 1 for name in names)
