"""Repair, rebalancing and deletion when a group has more pages than the balancer handles in one step."""


import pytest

from dws.balancer.replication import garbage, over_replicated, rebalance, repair, under_replicated
from dws.balancer.replication.under_replicated import GroupScan
from dws.catalog.catalog import Catalog
from dws.catalog.layout import STRAYS
from dws.catalog.placement_groups import GroupKey
from dws.catalog.tables import end_of
from dws.protocol.limits import KIB
from dws.protocol.messages import Rebalance, Status
from tests.balancer.catalogs import hide
from tests.balancer.desk import HASTY, Desk, record

PAGES = 24


@pytest.fixture(autouse=True)
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(under_replicated, "SLICE_PAGES", 3)
    monkeypatch.setattr(rebalance, "_LOOK_MAX", 2)
    monkeypatch.setattr(repair, "_JOB_PAGES", 2)


def filled(data: bytes = b"bytes") -> Desk:
    desk = Desk("web-1", "web-2")
    for number in range(PAGES):
        desk.put(number + 1, f"/{number}", data, on=("web-1", "web-2"))
    desk.take_jobs()
    desk.join("web-3")
    desk.wait(1.0)
    return desk


@pytest.mark.parametrize("staying", [0, 2, 100])
def test_a_scan_returns_each_page_once_however_many_stay(staying: int) -> None:
    pages = sorted(f"/{number}" for number in range(100))
    catalog = Catalog(record(name, 1) for name in pages)
    scan, slices = GroupScan(catalog, GroupKey(0, ())), []
    while names := scan.next_slice():
        slices.append(names)
        for name in names[staying:]:
            hide(catalog, name, 0.0)
    assert sorted(name for names in slices for name in names) == pages and scan.is_complete
    assert max(map(len, slices)) == 3


def test_repair_continues_from_slice_to_slice_without_a_pause() -> None:
    desk = filled()
    desk.die(desk.figures["web-1"])
    for _ in range(PAGES):
        desk.carry_out()
    assert desk.get(Status()).repair.copied == PAGES


def test_one_round_of_rebalancing_takes_pages_from_several_slices() -> None:
    desk = filled(bytes(40 * KIB))
    desk.get(Rebalance())
    desk.work(3.0)
    assert desk.get(Status()).rebalance.copied == PAGES * 2 // 3


def test_excess_replicas_are_deleted_in_consecutive_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(over_replicated, "BATCH_MAX_PAGES", 2)
    desk = filled()
    desk.store_on(desk.figures["web-3"], *(record(f"/{n}", desk.version(f"/{n}")) for n in range(PAGES)))
    desk.work(HASTY.garbage_s + 4.0)
    assert desk.get(Status()).repair.surplus_dropped == PAGES


def test_deleted_garbage_leaves_no_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(garbage, "_SWEEP_MAX", 10)
    desk = filled()
    desk.remove(100, *(f"/{number}" for number in range(PAGES)))
    desk.fsync()
    inventory = desk.balancer.catalog.inventories[desk.figures["web-1"].no]
    desk.work(HASTY.garbage_s + 2.0)
    assert not inventory.strays and not desk.balancer.catalog.tables.read(STRAYS, end_of(STRAYS), 1)
