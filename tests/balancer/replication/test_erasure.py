"""The balancer's part in erasing deleted versions from the disks."""

from typing import Any

import pytest

from dws.balancer.replication import erasure
from dws.protocol.messages import Copy, Dropped, Erase, Error, Wipe, Wiped
from dws.protocol.names import make_version
from tests.balancer.desk import Desk, Figure, record

BOTH = ("web-1", "web-2")


class ErasingDesk(Desk):
    """Web servers that erase in two steps. The first step finds `quarantined`."""

    def __init__(self) -> None:
        self.quarantined: list[Dropped] = []
        self.wipes: list[Wipe] = []
        self.error: Error | None = None
        super().__init__(*BOTH)

    def answer_of(self, figure: Figure, question: Any) -> Any:
        if not isinstance(question, Wipe):
            return super().answer_of(figure, question)
        assert question.incarnation == figure.incarnation
        self.wipes.append(question)
        return self.error or (Wiped(b"") if question.after else Wiped(b"next", self.quarantined))

    def erase(self) -> dict[str, str]:
        """Erase /a, and return what remains on each server that is not clean."""
        for _ in range(20):
            token = self.ask(Erase(bytes(16), "/a"))
            self.work(0.2)
            servers = self.answers[token].servers
            if not any(it.is_working for it in servers):
                return {it.name: it.remains[0] for it in servers if it.remains}
        raise AssertionError("the erasure did not end")


@pytest.fixture
def desk() -> ErasingDesk:
    return ErasingDesk()


def test_only_the_garbage_of_the_target_is_deleted_at_once(desk: ErasingDesk) -> None:
    names = ["/a/x", "/a/x", "/ab", "/ab"]
    old, *others = [(it, desk.put(n, it, b"%d" % n, on=BOTH)) for n, it in enumerate(names, 1)]
    desk.quarantined = [Dropped(*old), Dropped(*others[0])]
    desk.ask(Erase(bytes(16), "/a"))
    desk.wait(0.3)
    assert not desk.wipes, "the servers have not deleted the version yet"
    assert desk.erase() == {}
    assert all(list(figure.held) == others for figure in desk.figures.values())
    assert [it.unwanted for it in desk.wipes if it.after] == [[Dropped(*old)]] * 2


@pytest.mark.parametrize("is_quarantined", [False, True])
def test_erasure_of_an_absent_version_waits_for_a_long_check(desk: ErasingDesk, is_quarantined: bool) -> None:
    desk.passes_checks, absent, figure = False, ("/a/x", make_version(1, 77)), desk.figures["web-1"]
    if is_quarantined:
        desk.quarantined = [Dropped(*absent)]
    else:
        desk.store_on(figure, record(*absent))
    for _ in range(2):
        desk.ask(Erase(bytes(16), "/a"))
        desk.wait(20)
    assert not desk.take_drops() and not any(it.unwanted for it in desk.wipes)
    desk.passes_checks = True
    assert desk.erase() == {} and not figure.held
    assert any(it.unwanted for it in desk.wipes) == is_quarantined


def test_erasure_keeps_an_absent_version_if_no_other_balancer_agrees(desk: ErasingDesk) -> None:
    desk.balancer.checks.is_confirmed = lambda: False
    desk.store_on(desk.figures["web-1"], record("/a/x", make_version(1, 77)))
    for _ in range(2):
        desk.ask(Erase(bytes(16), "/a"))
        desk.wait(20)
    assert "no other balancer confirms" in desk.erase()["web-1"] and desk.figures["web-1"].held


def test_erasure_reports_dead_servers(desk: ErasingDesk) -> None:
    desk.die(desk.figures["web-2"])
    preview = desk.get(Erase(bytes(16), "/a", dry_run=True))
    desk.wait(0.2)
    assert [bool(it.remains) for it in preview.servers] == [False, True] and not desk.wipes
    assert "is down" in desk.erase()["web-2"]


def test_erasure_keeps_and_reports_a_version_from_a_future_epoch(desk: ErasingDesk) -> None:
    desk.store_on(desk.figures["web-1"], record("/a", make_version(desk.epoch + 1, 1)))
    assert list(desk.erase()) == ["web-1"] and desk.figures["web-1"].held


def test_erasure_gives_up_on_a_failing_disk(desk: ErasingDesk, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(erasure, "_PATIENCE_S", 1.0)
    desk.error = Error("full", "the disk refuses writes")
    assert "the disk refuses writes" in desk.erase()["web-1"]


def test_erasure_continues_on_a_restarted_server(desk: ErasingDesk) -> None:
    desk.ask(Erase(bytes(16), "/a"))
    desk.rejoin(desk.figures["web-1"])
    assert desk.erase() == {}


def test_erasure_waits_for_a_repair_that_is_copying_the_deleted_version(desk: ErasingDesk) -> None:
    version = desk.put(1, "/a", on=BOTH)
    desk.take_jobs()
    desk.store_on(desk.figures["web-2"], drop=(("/a", version),))
    desk.wait(3)
    assert any(isinstance(job.message, Copy) for job in desk.jobs)
    desk.remove(2, "/a")
    desk.fsync()
    assert desk.erase() == {} and not desk.figures["web-2"].held
