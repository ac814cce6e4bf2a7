"""A web server that is given several balancers: it follows whoever leads, and nobody else disturbs that."""

from collections import Counter
from typing import Any

import pytest

from dws.protocol.messages import Committed, Copy, CopyFailed, Error, Hello, ServerRef, Stored, Welcome
from dws.protocol.names import make_version
from dws.stores.interface import Remember
from dws.webserver.events import (
    BalancerAdded,
    BalancerRemoved,
    BalancerUp,
    HttpUp,
    JobCame,
    PeerUnanswered,
    Report,
    ReportAnswered,
    ReportUnanswered,
)
from dws.webserver.registration import REPORT_TIMEOUT_S
from tests.balancer.desk import record
from tests.webserver.test_webserver import EPOCH, NONCE, Bench, welcome

FIRST, SECOND, THIRD = range(3)
#: The welcome of who leads after the first one.
NEXT: dict[str, int] = {"epoch": EPOCH + 1, "nonce": NONCE + 1}


class Several(Bench):
    """Hellos are answered, or left to expire, by the balancer that a test names."""

    def __init__(self, balancers: int = 3) -> None:
        super().__init__(balancers=balancers)
        self.said: Counter[int] = Counter()
        """Hellos, by balancer, of the time that `pass_time` let pass."""
        self._on_the_way: list[tuple[Report, float]] = []

    def pass_time(self, seconds: float) -> None:
        """What nobody answers in its time expires."""
        self.wait(seconds)
        known = [report for report, _ in self._on_the_way]
        fresh = [each for each in self.reports if not any(each is report for report in known)]
        self.said.update(each.balancer for each in fresh if isinstance(each.message, Hello))
        self._on_the_way += [(each, self.now) for each in fresh]
        for report, since in self._on_the_way[:]:
            if not any(report is each for each in self.reports):
                self._on_the_way.remove((report, since))
            elif self.now - since >= report.timeout_s:
                self._on_the_way.remove((report, since))
                self.reports.remove(report)
                self.happen(ReportUnanswered(report.tag, report.balancer))

    def open(self, balancer: int, kind: type[Any] = Hello) -> list[Report]:
        """What is on its way to this balancer."""
        return [each for each in self.reports if each.balancer == balancer and isinstance(each.message, kind)]

    def answer(self, balancer: int, answer: Any) -> None:
        """To all hellos that it has."""
        for report in self.open(balancer):
            self.reports.remove(report)
            self.happen(ReportAnswered(report.tag, answer, balancer))

    def lead(self, balancer: int, **told: Any) -> None:
        """It welcomes this server, until it knows that the server follows it."""
        if not self.open(balancer):
            self.happen(BalancerUp(balancer))
        while self.open(balancer):
            self.answer(balancer, welcome(**told))
            self.write()

    def told_of_a_change(self) -> set[int]:
        """The balancers that hear of a page that is stored now."""
        request = self.commit(b"page", with_bytes=True, version=make_version(self.server.epoch, 1))
        assert isinstance(self.get(request, b"page"), Committed)
        return {each.balancer for each in self.reports if isinstance(each.message, Stored)}

    def expire(self, balancer: int) -> None:
        for report in self.open(balancer):
            self.reports.remove(report)
            self.happen(ReportUnanswered(report.tag, balancer))


@pytest.fixture
def bench() -> Several:
    """Follows the first of three."""
    made = Several()
    made.wait(0.01)
    made.lead(FIRST)
    made.log.clear()
    return made


def test_server_sends_hello_to_all_balancers_and_follows_the_responder() -> None:
    bench = Several()
    bench.wait(0.01)
    assert [len(bench.open(balancer)) for balancer in range(3)] == [1, 1, 1]
    bench.lead(SECOND)
    assert bench.server.epoch == EPOCH
    assert bench.log == [f"info: web-1 registered as server 1 in epoch {EPOCH}"]


def test_standby_balancers_always_have_a_pending_hello(bench: Several) -> None:
    """Whoever takes the lead can answer at once."""
    bench.reports.clear()
    bench.happen(BalancerUp(SECOND))
    bench.happen(BalancerUp(THIRD))
    for _ in range(100):
        bench.pass_time(0.1)
        bench.answer(FIRST, welcome())
        for balancer in (SECOND, THIRD):
            assert bench.open(balancer)[-1].message.start_nonce == NONCE
    assert bench.said[SECOND] == bench.said[THIRD] == 6, "one each time-out"
    assert not bench.log


def test_leader_restarted_as_standby_always_has_a_pending_hello(bench: Several) -> None:
    bench.happen(BalancerUp(FIRST))
    for _ in range(100):
        bench.pass_time(0.1)
        assert 1 <= len(bench.open(FIRST)) <= 5
    bench.lead(FIRST, **NEXT)
    assert bench.server.epoch == EPOCH + 1


def test_server_follows_a_new_leader_that_answers_a_pending_hello(bench: Several) -> None:
    bench.wait(1.0)
    bench.answer(SECOND, welcome(**NEXT))
    bench.write()
    assert bench.server.epoch == EPOCH + 1
    named = bench.open(SECOND)[-1].message
    assert (named.start_epoch, named.start_nonce) == (EPOCH + 1, NONCE + 1)


def test_server_notifies_other_balancers_of_a_new_epoch_immediately(bench: Several) -> None:
    """One that was stopped and goes on learns by it that it no longer leads."""
    bench.reports.clear()
    bench.happen(BalancerUp(SECOND))
    bench.lead(SECOND, **NEXT)
    for balancer in (FIRST, THIRD):
        assert [each.message.start_epoch for each in bench.open(balancer)] == [EPOCH + 1]


def test_changes_and_copy_failures_are_reported_only_to_the_leader(bench: Several) -> None:
    assert bench.told_of_a_change() == {FIRST}
    bench.lead(SECOND, **NEXT)
    bench.reports.clear()
    assert bench.told_of_a_change() == {SECOND}
    source = ServerRef(2, "web-2", "tcp://web-2:1", 1)
    bench.happen(JobCame(Copy(NONCE + 1, 15, source, [record("/copied", 1, b"x")])))
    for _ in range(5):
        if bench.asked:
            bench.happen(PeerUnanswered(bench.asked.pop().tag))
    assert [each.balancer for each in bench.reports if isinstance(each.message, CopyFailed)] == [SECOND]


@pytest.mark.parametrize(
    "answer",
    [
        welcome(),
        Error("behind", "it is an old copy; restore the newest one, or start with --rebuild"),
        Error("wrong-cluster", "another cluster"),
        Welcome(b"D" * 16, EPOCH + 7, 1, 99, 1, 0.25, 30.0),
        welcome(EPOCH + 7, 1, decision=9),
    ],
    ids=["deposed", "knows-it-is-behind", "refuses", "other-cluster", "old-catalog"],
)
def test_outdated_or_foreign_balancer_is_ignored_and_logged_once(bench: Several, answer: Any) -> None:
    bench.lead(SECOND, **NEXT)
    bench.log.clear()
    for _ in range(50):
        bench.wait(0.2)
        bench.answer(FIRST, answer)
        assert not any(isinstance(each.op, Remember) for each in bench.to_write)
        assert bench.server.epoch == EPOCH + 1
    (line,) = bench.log
    assert ": ignoring balancer 1 of 3: " in line and not line.startswith("error")
    assert "--rebuild" not in line, "no advice for a cluster that is well"
    assert bench.told_of_a_change() == {SECOND}


def test_try_again_reply_from_a_standby_is_not_logged(bench: Several) -> None:
    bench.lead(SECOND, **NEXT)
    bench.log.clear()
    for _ in range(10):
        bench.wait(0.2)
        bench.answer(FIRST, Error("try-again", "this balancer does not lead", 0.1, leader=""))
    assert bench.log == []


def test_old_leader_is_ignored_while_the_new_epoch_is_being_written(bench: Several) -> None:
    bench.happen(BalancerUp(FIRST))
    bench.answer(SECOND, welcome(**NEXT))
    bench.answer(FIRST, welcome(decision=30))
    bench.write()
    assert bench.server.epoch == EPOCH + 1
    assert bench.open(SECOND), "the new one hears that it is followed"
    assert bench.told_of_a_change() == {SECOND}


def test_server_joins_the_leader_despite_an_outdated_balancer() -> None:
    bench = Several()
    bench.wait(0.01)
    bench.answer(FIRST, Error("behind", "this catalog is an old copy"))
    bench.lead(THIRD)
    assert bench.server.epoch == EPOCH
    assert not any("old copy" in line for line in bench.log)


def test_refusal_is_logged_once_if_there_is_no_other_leader() -> None:
    bench = Several()
    for _ in range(10):
        bench.pass_time(1.1)
        bench.answer(FIRST, Error("behind", "this catalog is an old copy"))
    assert bench.log == ["error: not joining: this catalog is an old copy"]


def test_hello_timeout_is_logged_once_and_only_without_a_leader(bench: Several) -> None:
    for _ in range(5):
        bench.wait(REPORT_TIMEOUT_S)
        for balancer in range(3):
            bench.expire(balancer)
    assert not bench.log
    alone = Several()
    for _ in range(5):
        alone.wait(REPORT_TIMEOUT_S)
        for balancer in range(3):
            alone.expire(balancer)
    assert alone.log == ["warning: the balancer does not respond; retrying"]


def test_added_balancer_gets_a_hello_and_can_become_leader(bench: Several) -> None:
    bench.happen(BalancerAdded())
    assert len(bench.open(3)) == 1
    bench.answer(3, welcome(**NEXT))
    bench.write()
    assert bench.server.epoch == EPOCH + 1
    assert bench.told_of_a_change() == {3}


def test_removed_balancer_gets_no_hello_until_its_index_is_reused(bench: Several) -> None:
    bench.happen(BalancerRemoved(FIRST))
    bench.lead(SECOND, **NEXT)
    bench.happen(HttpUp("http://web-1:80"))
    bench.pass_time(10.0)
    assert not bench.open(FIRST)
    bench.happen(BalancerUp(FIRST))
    assert bench.open(FIRST)


def test_new_http_endpoint_is_reported_to_all_balancers(bench: Several) -> None:
    bench.reports.clear()
    bench.happen(HttpUp("http://web-1:80"))
    assert [each.message.http_endpoint for each in bench.reports] == ["http://web-1:80"] * 3


def test_server_reports_to_the_leader_address_that_responded_last(bench: Several) -> None:
    """Then the way to it that works is the one by which it hears of changes."""
    bench.answer(SECOND, welcome())
    assert bench.server.epoch == EPOCH and not bench.log and not bench.to_write
    assert bench.told_of_a_change() == {SECOND}
