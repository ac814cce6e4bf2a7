"""Drain, pause, resume, forget; and that a balancer which starts again knows of them."""

from typing import Any

import pytest
from msgspec.structs import replace

from dws.catalog.consistency import check_catalog
from dws.errors import Refused, TooFewServers
from dws.protocol.messages import (
    ALIVE,
    DEAD,
    DRAINING,
    Copy,
    Drain,
    Error,
    Forget,
    Locate,
    Maintained,
    Pause,
    Resume,
    Status,
)
from tests.balancer.desk import HASTY, Desk, Figure, page, record


@pytest.fixture
def desk() -> Desk:
    return Desk("web-1", "web-2", "web-3", "web-4")


def tell(desk: Desk, message: Any) -> Any:
    """An operator's word, and its answer once it is durable."""
    token = desk.ask(message)
    assert token not in desk.answers or isinstance(desk.answers[token], Error | Maintained)
    desk.fsync()
    return desk.answers[token]


def copy_all(desk: Desk) -> list[str]:
    """Carry out what is ordered, until nothing is."""
    copied = []
    for _ in range(40):
        desk.wait(0.1)
        for job in desk.take_repairs():
            copied += [each.name for each in job.message.records]
            desk.store_on(desk.figure(job.server), *job.message.records)
    return copied


# -- drain -----------------------------------------------------------------------------------------


def test_drain_copies_pages_elsewhere_and_keeps_the_originals(desk: Desk) -> None:
    for number in range(6):
        desk.put(number + 1, f"/{number}", on=("web-1", "web-2"))
    desk.put(9, "/elsewhere", on=("web-3", "web-4"))
    told = tell(desk, Drain("web-1"))
    assert (told.name, told.draining, told.to_move, told.to_move_bytes) == ("web-1", True, 6, 30)
    assert desk.status_of("web-1").state == DRAINING
    assert desk.figures["web-1"].no in desk.get(Locate(["/0"])).pages[0][4], "it still serves reads"
    assert sorted(copy_all(desk)) == [f"/{number}" for number in range(6)]
    server = desk.status_of("web-1")
    assert server.draining and not server.to_move
    assert desk.get(Status()).page_copies == [0, 0, 1, 6], "what it has is not dropped"
    desk.die(desk.figures["web-1"])
    desk.wait(2.0)
    assert not desk.take_jobs(Copy), "nothing was lost with it"


def test_a_drained_server_gets_no_new_pages(desk: Desk) -> None:
    tell(desk, Drain("web-1"))
    for number in range(20):
        reserved = desk.reserve(number + 1, page(f"/{number}"), copies=3)
        assert reserved.primary.name != "web-1"
        desk.store_on(desk.figures[reserved.primary.name], record(f"/{number}", reserved.version))
    assert "web-1" not in {desk.figure(job.server).name for job in desk.take_jobs(Copy)}


def test_drain_waits_for_an_upload_in_progress_on_the_server(desk: Desk) -> None:
    reserved = desk.reserve(1, page("/a"))
    primary = reserved.primary.name
    tell(desk, Drain(primary))
    assert desk.status_of(primary).to_move == 1, "being staged there"
    desk.store_on(desk.figures[primary], record("/a", reserved.version))
    (job,) = desk.take_jobs(Copy)
    assert (desk.status_of(primary).to_move, tell(desk, Drain(primary)).to_move) == (1, 1), "stored there"
    desk.store_on(desk.figure(job.server), *job.message.records)
    assert desk.status_of(primary).to_move == 1, "being decided, with one copy that will count"
    desk.fsync()
    assert desk.version("/a") and desk.status_of(primary).to_move == 1
    assert copy_all(desk) == ["/a"] and not desk.status_of(primary).to_move


def test_expired_or_unrelated_upload_does_not_delay_a_drain(desk: Desk) -> None:
    reserved = desk.reserve(1, page("/a"), deadline_s=5.0)
    primary = desk.figures[reserved.primary.name]
    (other,) = [name for name in desk.figures if name != primary.name][:1]
    tell(desk, Drain(other))
    assert not desk.status_of(other).to_move
    tell(desk, Resume(other))
    tell(desk, Drain(primary.name))
    desk.wait(6.0)
    assert desk.outcome(1).state == "never" and not desk.status_of(primary.name).to_move


def test_drain_is_acknowledged_only_after_it_is_durable(desk: Desk) -> None:
    token = desk.ask(Drain("web-1"))
    assert token not in desk.answers and desk.status_of("web-1").state == ALIVE
    desk.fsync()
    assert desk.answers[token].draining


def test_drain_survives_a_balancer_restart(desk: Desk) -> None:
    desk.put(1, "/a", on=("web-1", "web-2"))
    tell(desk, Drain("web-1"))
    again = desk.restarted()
    again.wait(1.0)
    assert again.status_of("web-1").state == DRAINING
    assert copy_all(again) == ["/a"] and not again.status_of("web-1").to_move


def test_a_drain_that_leaves_too_few_servers_is_refused(desk: Desk) -> None:
    for name in ("web-1", "web-2"):
        assert isinstance(tell(desk, Drain(name)), Maintained)
    refusal = tell(desk, Drain("web-3"))
    assert refusal.code == TooFewServers.code and "start another" in refusal.text
    assert isinstance(tell(desk, Drain("web-1")), Maintained), "twice is once"


def test_resume_cancels_a_drain_and_is_idempotent(desk: Desk) -> None:
    desk.put(1, "/a", on=("web-1", "web-2"))
    tell(desk, Drain("web-1"))
    told = tell(desk, Resume("web-1"))
    assert (told.state, told.draining) == (ALIVE, False)
    assert copy_all(desk) in ([], ["/a"])
    assert desk.get(Status()).repair.missing == 0
    assert isinstance(tell(desk, Resume("web-1")), Maintained)


# -- forget ----------------------------------------------------------------------------------------


def test_a_dead_server_is_forgotten_for_good(desk: Desk) -> None:
    desk.put(1, "/a", on=("web-1", "web-2"))
    desk.die(desk.figures["web-1"])
    copy_all(desk)
    assert tell(desk, Forget("web-1")).state == "forgotten"
    desk.wait(0.3)
    assert "web-1" not in [server.name for server in desk.get(Status()).servers]
    check_catalog(desk.balancer.catalog)
    again = Desk(store=desk.store)
    assert [server.name for server in again.get(Status()).servers] == ["web-2", "web-3", "web-4"]


def test_number_of_a_forgotten_server_is_not_reused(desk: Desk) -> None:
    last = desk.figures["web-4"]
    desk.die(last)
    tell(desk, Forget("web-4"))
    again = Desk(store=desk.store)
    assert again.join("web-5").no == last.no + 1


def test_forgotten_server_rejoins_with_a_new_number(desk: Desk) -> None:
    desk.put(1, "/a", on=("web-1", "web-2"))
    figure = desk.figures["web-1"]
    before = figure.no
    desk.die(figure)
    tell(desk, Forget("web-1"))
    desk.wait(0.3)
    desk.silent.discard("web-1")
    desk.rejoin(figure)
    desk.fsync()
    desk.wait(0.5)
    assert figure.no > before and desk.status_of("web-1").state == ALIVE
    assert desk.get(Status()).page_copies[0] == 0
    check_catalog(desk.balancer.catalog)


def test_a_live_server_is_not_forgotten(desk: Desk) -> None:
    refusal = tell(desk, Forget("web-1", force=True))
    assert refusal.code == Refused.code and "stop it first" in refusal.text


def test_forgetting_the_last_holder_of_a_page_requires_force(desk: Desk) -> None:
    desk.put(1, "/a", on=("web-1",))
    desk.die(desk.figures["web-1"])
    refusal = tell(desk, Forget("web-1"))
    assert refusal.code == Refused.code and "1 file" in refusal.text
    assert isinstance(tell(desk, Forget("web-1", force=True)), Maintained)


def restarted_without(desk: Desk, *absent: str) -> Desk:
    """A balancer started again on the same catalog; those that are not absent come back and are compared."""
    again = desk.restarted(*absent)
    again.wait(HASTY.dead_s + 0.5)
    return again


def test_forget_is_refused_after_a_restart_while_holders_are_unknown(desk: Desk) -> None:
    desk.put(1, "/a", on=("web-1",))
    again = restarted_without(desk, *desk.figures)
    assert again.status_of("web-2").state == DEAD
    assert isinstance(tell(again, Forget("web-2")), Error), "it is not known who had it"


def test_forget_refuses_an_unsynced_server_if_a_page_has_no_live_copy(desk: Desk) -> None:
    desk.put(1, "/a", on=("web-1", "web-2"))
    again = restarted_without(desk, "web-1")
    again.silent |= {"web-3", "web-4"}  # nobody left to copy to
    again.die(again.figures["web-2"])
    refusal = tell(again, Forget("web-1"))
    assert isinstance(refusal, Error) and "1 file" in refusal.text


def test_forget_accepts_a_synced_server_that_held_no_unavailable_page(desk: Desk) -> None:
    desk.put(1, "/a", on=("web-1",))
    again = restarted_without(desk, "web-1")
    again.die(again.figures["web-3"])
    assert isinstance(tell(again, Forget("web-3")), Maintained), "it had no copy of it"
    assert isinstance(tell(again, Forget("web-1")), Error)


def test_forget_refuses_a_server_that_died_during_sync(desk: Desk) -> None:
    desk.put(1, "/a", on=("web-1", "web-2"))
    again = restarted_without(desk, "web-1", "web-2")
    figure = again.figures["web-1"]
    figure.restart()
    again.hello(figure)
    again.die(figure)
    assert isinstance(tell(again, Forget("web-1")), Error)


def test_a_server_of_an_unknown_or_an_ambiguous_name_is_refused(desk: Desk) -> None:
    refusal = tell(desk, Drain("web-9"))
    assert refusal.code == Refused.code and "known: web-1, web-2" in refusal.text
    old = desk.figures["web-1"]
    desk.die(old)
    del desk.figures["web-1"]
    desk.silent.discard("web-1")
    figure = Figure("web-1", b"another-web-1...", 9 << 32)
    desk.figures["web-1"] = figure
    desk.hello(figure)
    desk.fsync()
    desk.answer_asks()
    desk.beat(figure)
    refusal = tell(desk, Forget("web-1"))
    assert refusal.code == Refused.code and f"{old.no} (dead)" in refusal.text
    assert tell(desk, Forget("web-1", old.no)).number == old.no


# -- pause -------------------------------------------------------------------------------------------


def test_pause_postpones_repair_until_it_expires(desk: Desk) -> None:
    desk.put(1, "/a", on=("web-1", "web-2"))
    told = tell(desk, Pause("web-1", for_s=60.0))
    assert (told.state, told.paused_s, told.draining) == (ALIVE, 60.0, False)
    desk.die(desk.figures["web-1"])
    assert desk.located("/a") == [desk.figures["web-2"].no], "readers go elsewhere"
    desk.wait(40.0)
    assert not desk.take_repairs()
    server = desk.status_of("web-1")
    assert server.state == DEAD and 10.0 < server.paused_s < 20.0
    desk.wait(20.0)
    assert [job.message.records[0].name for job in desk.take_repairs()] == ["/a"], "its time is over"


def test_second_pause_resets_the_duration_and_resume_ends_the_pause(desk: Desk) -> None:
    desk.put(1, "/a", on=("web-1", "web-2"))
    tell(desk, Pause("web-1", for_s=60.0))
    assert tell(desk, Pause("web-1", for_s=30.0)).paused_s == 30.0
    desk.die(desk.figures["web-1"])
    desk.wait(5.0)
    assert not desk.take_repairs()
    assert tell(desk, Resume("web-1")).paused_s == 0.0
    desk.wait(1.0)
    assert len(desk.take_repairs()) == 1


def test_pausing_an_already_dead_server_postpones_repair() -> None:
    """Somebody tripped over a cable, and goes to fetch another."""
    desk = Desk("web-1", "web-2", "web-3", config=replace(HASTY, repair_after_s=5.0))
    desk.put(1, "/a", on=("web-1", "web-2"))
    desk.die(desk.figures["web-1"])
    tell(desk, Pause("web-1", for_s=60.0))
    desk.wait(30.0)
    assert not desk.take_repairs()
    desk.silent.clear()
    desk.rejoin(desk.figures["web-1"])
    desk.wait(1.0)
    assert desk.get(Status()).page_copies == [0, 0, 1, 0]
