"""Copies lie apart whoever makes or drops them, and readers get the near one.

A server's name begins with its host: a1 and a2 are two disks of a.
"""

import pytest
from msgspec.structs import replace

from dws.protocol.config import Config
from dws.protocol.limits import KIB, MIB
from dws.protocol.messages import CopyFailed, Drain, Locate, Rebalance, Reserve, Status, Why
from tests.balancer.desk import HASTY, Desk, batch_id, page, record

PAGES = 24
DATA = bytes(64 * KIB)


def cluster(servers: str, config: Config = HASTY) -> Desk:
    desk = Desk(config=config)
    join(desk, servers)
    return desk


def join(desk: Desk, servers: str) -> None:
    for each in servers.split():
        place, _, name = each.rpartition("/")
        desk.join(name, host=name[0], place=place)


def upload(desk: Desk, data: bytes = DATA) -> None:
    """To wherever the balancer says."""
    for number in range(PAGES):
        reserved = desk.reserve(number + 1, page(f"/{number}", data))
        desk.store_on(desk.figures[reserved.primary.name], record(f"/{number}", reserved.version, data))
        desk.carry_out()
        desk.fsync()
        desk.wait(0.1)


def hosts(desk: Desk) -> set[str]:
    """The hosts of each page's copies, such as `ab`."""
    return {"".join(sorted(name[0] for name in desk.holders(f"/{number}"))) for number in range(PAGES)}


def test_no_host_has_both_copies_after_uploads_repair_and_drain() -> None:
    desk = cluster("a1 a2 b1 b2")
    upload(desk)
    assert hosts(desk) == {"ab"}
    desk.die(desk.figures["a1"])
    desk.work(2.0)
    assert hosts(desk) == {"ab"}
    desk.commit(Drain("b1"))
    desk.work(2.0)
    desk.die(desk.figures["b1"])
    assert hosts(desk) == {"ab"}
    assert desk.get(Status()).separation.copied == 0, "nothing had to be mended"


def test_failed_backup_is_replaced_in_an_equally_distant_failure_domain() -> None:
    desk = cluster("a1 a2 a3 a4 b1 b2")
    reserved = desk.reserve(1, page("/0"), avoid=(5, 6))
    desk.store_on(desk.figures[reserved.primary.name], record("/0", reserved.version))
    [first] = desk.take_jobs()
    desk.report(CopyFailed(first.incarnation, batch_id(1), reserved.version, "full"))
    [second] = desk.take_jobs()
    assert {first.server, second.server} == {5, 6}


def test_uploads_continue_in_a_region_outage_and_are_spread_afterwards() -> None:
    desk = cluster("north/a1 north/b1 south/c1")
    desk.die(desk.figures["c1"])
    upload(desk)
    told = desk.get(Status()).separation
    assert (hosts(desk), told.too_near, told.text) == ({"ab"}, PAGES, "no server is alive in south/c")
    desk.silent.clear()
    desk.rejoin(desk.figures["c1"])
    desk.work(15.0)
    told = desk.get(Status()).separation
    assert (hosts(desk), told.too_near, told.copied) == ({"ac", "bc"}, 0, PAGES)


def test_new_places_are_persisted_and_copies_move_at_a_bounded_rate() -> None:
    desk = cluster("a1 b1", replace(HASTY, spread_bytes_s=MIB, repair_job_bytes=MIB))
    upload(desk, bytes(MIB // 2))
    join(desk, "south/c1")
    for name in ("a1", "b1"):
        desk.figures[name].place = "north"
        desk.rejoin(desk.figures[name])
        desk.fsync()
    desk.work(5.0)
    told = desk.get(Status()).separation
    assert 0 < told.copied_bytes <= 7 * MIB and told.too_near == PAGES - told.copied and told.left_s > 0
    desk.work(15.0)
    assert hosts(desk) == {"ac", "bc"}
    restarted = Desk(store=desk.store)
    assert {each.place for each in restarted.get(Status()).servers} == {"north/a", "north/b", "south/c"}


def test_a_new_place_does_not_undo_a_drain_that_is_being_written() -> None:
    desk = cluster("a1 b1 c1")
    desk.ask(Drain("a1"))
    for _ in range(2):
        desk.hello(desk.figures["a1"], place="north")
        desk.fsync()
    assert [each.place for each in desk.store.servers if each.draining] == ["north/a"]


def test_repair_takes_priority_over_moving_misplaced_copies() -> None:
    desk = cluster("a1 a2 b1")
    desk.put(1, "/near", on=("a1", "a2"))
    version = desk.put(2, "/short", on=("a1", "b1"))
    desk.store_on(desk.figures["b1"], drop=(("/short", version),))
    desk.take_jobs()
    desk.wait(3.0)
    assert {each.name for job in desk.jobs for each in job.message.records} == {"/short"}
    assert desk.get(Status()).separation.text == "files with too few copies are repaired first"


@pytest.mark.parametrize(
    ("before", "added", "held"),
    [
        ("a1 b1", "a2 b2", [12, 12, 12, 12]),
        ("a1 b1", "a2 a3", [8, 24, 8, 8]),
        ("n/a1 s/b1", "n/c1", [12, 24, 12]),
        ("a1 b1", "a2 a3 a4 c1", [6, 12, 6, 6, 6, 12]),
    ],
)
def test_rebalance_keeps_hosts_distinct_without_needless_copies(
    before: str, added: str, held: list[int]
) -> None:
    desk = cluster(before)
    upload(desk)
    join(desk, added)
    desk.get(Rebalance())
    desk.work(30.0)
    told = desk.get(Status()).rebalance
    assert [len(each.held) for each in desk.figures.values()] == held
    assert not told.running and told.copied == sum(held[2:])
    assert all(one != other for one, other in hosts(desk))


@pytest.mark.parametrize(("waiting", "first"), [(0, "b1"), (500, "b1"), (2_000, "a1")])
def test_the_near_copy_is_read_unless_its_server_is_much_busier(waiting: int, first: str) -> None:
    desk = cluster("north/a1 south/b1")
    desk.put(1, "/0", on=("a1", "b1"))
    desk.balancer.loads.not_answered(2, 0.5)  # how far it is from the balancer is nothing to this reader
    desk.beat(desk.figures["b1"], waiting=waiting)
    located = desk.get(Locate(["/0"] * 20, place="south/room-2"))
    assert {desk.figure(each[4][0]).name for each in located.pages} == {first}
    assert desk.get(Why("/0", "south")).chosen == first


@pytest.mark.parametrize(("place", "primary"), [("north", "a1"), ("south", "b1")])
def test_a_writer_sends_its_bytes_to_the_near_server(place: str, primary: str) -> None:
    desk = cluster("north/a1 south/b1")
    request = Reserve(batch_id(1), desk.epoch, [page("/0")], 2, 30.0, place=place)
    assert desk.get(request).primary.name == primary
