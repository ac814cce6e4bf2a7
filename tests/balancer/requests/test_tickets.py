"""Small batches that a gateway stores under a ticket, before the balancer hears of them."""

from collections.abc import Callable

import pytest
from msgspec.structs import replace

from dws.protocol.limits import TICKET_S
from dws.protocol.messages import Change, Copy, Drain, Outcome, Redeem, Reserve, Stored, Ticket
from dws.tenancy.records.buckets import Bucket, Identity, Lineage
from tests.balancer.desk import HASTY, Desk, batch_id, page, record
from tests.tenancy.test_config import stored


def first_outcome(desk: Desk) -> Outcome:
    reserved = desk.get(Reserve(batch_id(1), desk.epoch, [page("/first")], 0, 30.0, wants_ticket=True))
    token = desk.await_(1, seen=99)
    for figure in list(desk.figures.values())[:2]:
        desk.store_on(figure, record("/first", reserved.version))
    desk.fsync()
    desk.take_jobs()
    return desk.answers[token]


def store(desk: Desk, ticket: Ticket, name: str = "/a", tell: bool = False) -> list[Stored]:
    """Store a page on the servers of a ticket, and return their receipts."""
    receipts = []
    for figure in (desk.figure(it.number) for it in ticket.servers):
        desk.store_on(figure, made := record(name, ticket.version), tell=tell)
        receipts.append(Stored(figure.incarnation, [Change(figure.number, [made], [])]))
    return receipts


def redeem(
    desk: Desk, ticket: Ticket, receipts: list[Stored], number: int = 2, name: str = "/a", **fields: object
) -> int:
    request = Redeem(
        batch_id(number), desk.epoch, [replace(page(name), is_forced=True)], 0, 30.0, wants_ticket=True,
        version=ticket.version, receipts=receipts, patience_s=1.0, **fields,
    )  # fmt: skip
    token = desk.ask(request)
    desk.fsync()
    return token


@pytest.fixture
def desk() -> Desk:
    return Desk("web-1", "web-2")


@pytest.fixture
def ticket(desk: Desk) -> Ticket:
    return first_outcome(desk).ticket


@pytest.mark.parametrize("reports_come_first", [False, True])
def test_one_request_commits_a_stored_batch(desk: Desk, ticket: Ticket, reports_come_first: bool) -> None:
    outcome = desk.answers[redeem(desk, ticket, store(desk, ticket, tell=reports_come_first))]
    assert (outcome.state, desk.version("/a")) == ("visible", ticket.version)
    assert sorted(desk.holders("/a")) == ["web-1", "web-2"] and not desk.take_jobs()
    assert outcome.ticket.version > ticket.version


def test_batch_stays_hidden_until_all_copies_are_reported(desk: Desk, ticket: Ticket) -> None:
    first, second = store(desk, ticket)
    token = redeem(desk, ticket, [first])
    assert token not in desk.answers and not desk.take_jobs()
    desk.report(second)
    desk.fsync()
    assert desk.answers[token].state == "visible"


def test_server_that_missed_the_batch_gets_a_copy_job_at_once(desk: Desk, ticket: Ticket) -> None:
    redeem(desk, ticket, store(desk, replace(ticket, servers=ticket.servers[:1])), is_whole=False)
    assert [job.server for job in desk.take_jobs(Copy)] == [ticket.servers[1].number]


@pytest.mark.parametrize(
    "change",
    [
        lambda desk: desk.put(9, "/a", b"newer", on=("web-1", "web-2")),
        lambda desk: (desk.remove(9, "/a"), desk.fsync()),
        lambda desk: desk.wait(TICKET_S + 0.2),
        lambda desk: desk.await_(2),
        lambda desk: (desk.join("web-3"), desk.commit(Drain("web-1"))),
    ],
    ids=["page written", "page removed", "expired", "batch given up", "server draining"],
)
def test_outdated_ticket_is_refused(desk: Desk, ticket: Ticket, change: Callable[[Desk], object]) -> None:
    receipts = store(desk, ticket, tell=True)
    change(desk)
    assert desk.answers[redeem(desk, ticket, receipts)].state == "never"
    assert desk.balancer.batches.has_failed(ticket.version), "its copies are known to be garbage"


def test_ticket_from_before_a_bucket_was_replaced_is_refused(desk: Desk, ticket: Ticket) -> None:
    bucket = stored(Bucket("b", lineage=Lineage(Identity(inherited_version=ticket.version + 1))))
    reserved = desk.reserve(9, replace(page(bucket.name, b""), packed_extra=bucket.packed_extra))
    for figure in desk.figures.values():
        desk.store_on(figure, replace(bucket, version=reserved.version))
    desk.fsync()
    outcome = desk.answers[redeem(desk, ticket, store(desk, ticket, "/b/a"), name="/b/a")]
    assert outcome.state == "never", "the client must begin anew, with a version of the new bucket"


def test_ticket_is_valid_once(desk: Desk, ticket: Ticket) -> None:
    receipts = store(desk, ticket)
    states = [desk.answers[redeem(desk, ticket, receipts, number)].state for number in (2, 2, 3)]
    assert states == ["visible", "visible", "never"]
    assert not desk.balancer.batches.has_failed(ticket.version)


def test_copies_under_an_unused_ticket_are_no_garbage(desk: Desk, ticket: Ticket) -> None:
    store(desk, ticket, tell=True)
    assert desk.balancer.garbage.is_wanted("/a", ticket.version)


def test_cluster_without_direct_uploads_issues_no_ticket() -> None:
    outcome = first_outcome(Desk("web-1", "web-2", config=replace(HASTY, direct_uploads=False)))
    assert (outcome.state, outcome.ticket) == ("visible", None)
