"""The requests of a gateway's writes: puts under a ticket, spooled uploads, and removals."""

import pytest
from blake3 import blake3
from msgspec.structs import replace

from dws.client.batching.shared_put import TicketedPut
from dws.client.operation import Directory, LastWrite
from dws.client.outbox import PutItem, SpoolSource
from dws.client.upload import PutBatch, RemovePages
from dws.errors import Full, NeverStored
from dws.protocol.limits import KIB, LEVEL, TICKET_S
from dws.protocol.messages import (
    ABSENT,
    Await,
    Commit,
    CommitFile,
    Committed,
    Error,
    ObjectLock,
    Outcome,
    Ping,
    Pong,
    Redeem,
    Remove,
    Reserve,
    Reserved,
    SpoolFile,
    Stage,
    Stored,
    Ticket,
)
from tests.client.upload_by_hand import BACKUP, PRIMARY, VERSION, Hand, item

TICKET = Ticket(VERSION, [PRIMARY, BACKUP])
DATA = bytes(300 * KIB)


def ticketed(age_s: float = 0.0, changed: tuple[str, ...] = (), name: str = "/a", **fields: object) -> Hand:
    def make(directory: Directory, *arguments: object) -> TicketedPut:
        directory.is_node, directory.epoch = True, 3
        directory.tickets.add(TICKET, 100.0 - age_s)
        directory.changed(changed)
        return TicketedPut(directory, *arguments)

    return Hand(make, [replace(item(name), **{"is_forced": True} | fields)], 0)


def test_small_put_is_one_call_to_each_server_and_one_to_the_balancer() -> None:
    hand = ticketed()
    for incarnation in (11, 22):
        assert "Redeem" not in hand.kinds()
        hand.answer(Commit, Committed(1, Stored(incarnation, [])))
    redeem = hand.answer(Redeem, Outcome("visible", VERSION, 2, 2, decision=7, ticket=TICKET))
    assert [it.server for it in hand.all_sent] == [PRIMARY.number, BACKUP.number, 0]
    assert redeem.is_whole and [it.incarnation for it in redeem.receipts] == [11, 22]
    assert hand.operation.result.version == VERSION
    assert hand.directory.tickets.take(["/a"], hand.now) == TICKET


@pytest.mark.parametrize(
    "reason",
    [
        {"age_s": TICKET_S / 2},
        {"changed": ("/a",)},
        {"condition": ABSENT},
        {"lock": ObjectLock(legal_hold=True)},
        {"is_forced": False},
        {"name": "/_dws/config/a"},
    ],
    ids=str,
)
def test_put_that_the_balancer_might_refuse_or_skip_is_reserved_first(reason: dict) -> None:
    assert ticketed(**reason).kinds() == ["Reserve"]


def test_silent_server_is_left_to_the_balancer_and_pauses_tickets() -> None:
    hand = ticketed()
    hand.answer(Commit, Committed(1))
    hand.silence(Commit)
    assert not hand.next(Redeem).message.is_whole
    hand.directory.tickets.add(TICKET, hand.now)
    assert hand.directory.tickets.take(["/b"], hand.now) is None


def test_put_that_no_server_stored_begins_anew() -> None:
    hand = ticketed()
    for _ in TICKET.servers:
        hand.answer(Commit, Error("stale", "restarted"))
    assert hand.kinds() == ["Reserve"] and hand.next(Reserve).message.batch == hand.ids[1]


@pytest.mark.parametrize("reply", [None, Error("try-again", "busy", 0.1)])
def test_put_begins_anew_only_once_its_ticket_is_known_to_have_failed(reply: Error | None) -> None:
    hand = ticketed()
    for _ in TICKET.servers:
        hand.answer(Commit, Committed(1))
    hand.silence(Redeem) if reply is None else hand.answer(Redeem, reply)
    hand.wait(0.2)
    assert hand.kinds() == ["Await"]
    hand.outcome("never")
    assert hand.kinds() == ["Reserve"] and hand.next(Reserve).message.batch == hand.ids[1]


def test_ticket_of_a_vanished_caller_is_not_redeemed() -> None:
    hand = ticketed()
    hand.operation.is_wanted = lambda: False
    for _ in TICKET.servers:
        hand.answer(Commit, Committed(1))
    assert not hand.kinds() and hand.error is NeverStored


@pytest.mark.parametrize(("epoch", "age_s", "first"), [(3, 0.5, Remove), (3, 1.5, Ping), (2, 0.5, Ping)])
def test_removal_needs_no_ping_just_after_a_write(epoch: int, age_s: float, first: type) -> None:
    def make(directory: Directory, *arguments: object) -> RemovePages:
        directory.epoch, directory.last_write = 3, LastWrite(epoch, 7, 100.0 - age_s)
        return RemovePages(directory, *arguments)

    [send] = Hand(make, {"/a": -1}).sent
    assert type(send.message) is first and getattr(send.message, "decision", 7) == 7


class Spool(SpoolSource):
    def read(self, offset: int, length: int) -> bytes:
        if self.file is None and offset + length > self.size_bytes:
            raise BlockingIOError
        return DATA[offset : offset + length]


class Spooled(Hand):
    """An upload that is spooled on its primary, and of which half has arrived."""

    def __init__(self, size_bytes: int = len(DATA), room_bytes: int = -1) -> None:
        self.spool = Spool([PRIMARY.number])
        self.item, self.spool.size_bytes = PutItem("/a", self.spool, size_bytes), len(DATA) // 2
        super().__init__(PutBatch, [self.item], 2)
        self.answer(Ping, Pong("balancer", 0, 3))
        self.reserve(room_bytes)

    def reserve(self, room_bytes: int = -1) -> None:
        reply = Reserved(3, VERSION, PRIMARY, [], 30.0, 2, [BACKUP], level=LEVEL, spool=PRIMARY.number)
        self.answer(Reserve, replace(reply, room_bytes=room_bytes))

    def complete(self) -> None:
        self.item.size, self.item.digest = len(DATA), blake3(DATA).digest()
        self.spool.size_bytes, self.spool.file = len(DATA), SpoolFile(1 << 62, b"", b"")
        self.tick()

    def sent_bytes(self, server: int) -> int:
        return sum(len(it.data or b"") for it in self.all_sent if it.server == server)


@pytest.mark.parametrize("size_bytes", [len(DATA), -1])
def test_backup_receives_a_spooled_page_while_it_arrives(size_bytes: int) -> None:
    hand = Spooled(size_bytes)
    hand.stage()
    assert hand.sent_bytes(BACKUP.number) > len(DATA) // 4 and not hand.kinds()
    hand.complete()
    hand.stage()
    assert hand.kinds() == ["CommitFile", "Commit", "Await"]
    assert (hand.sent_bytes(PRIMARY.number), hand.sent_bytes(BACKUP.number)) == (0, len(DATA))
    assert hand.sent[0].message.pages == hand.sent[1].message.pages


def test_silent_backup_is_left_out() -> None:
    hand = Spooled()
    hand.complete()
    hand.silence(Stage)
    assert [it for it in hand.kinds() if it != "Stage"] == ["Unstage", "CommitFile", "Await"]


def test_content_is_sent_if_the_file_has_lost_its_name() -> None:
    hand = Spooled()
    hand.complete()
    hand.stage()
    hand.answer(CommitFile, Error("bad-request", "there is no staged file"))
    hand.wait(0.1)
    hand.reserve()
    hand.stage()
    assert hand.sent_bytes(PRIMARY.number) == len(DATA) and "CommitFile" not in hand.kinds()


def test_spooled_upload_begins_anew_after_a_restart_of_the_balancer() -> None:
    hand = Spooled()
    hand.stage()
    hand.tick()
    hand.wait(1.0)
    hand.answer(Stage, Error("stale", "restarted"))
    hand.wait(0.1)
    hand.answer(Reserve, Error("stale", "restarted"))
    hand.answer(Await, Outcome("never", 0, 0, 0))
    hand.answer(Ping, Pong("balancer", 0, 4))
    assert hand.next(Reserve).message.batch == hand.ids[1] and not hand.operation.finished


def test_spooled_upload_of_unknown_size_ends_at_the_quota() -> None:
    assert Spooled(-1, room_bytes=len(DATA) // 4).error is Full
