"""What passes between a node's loop and an app's thread, and what each is told."""

import pytest

from dws.apps.exchange import ROOM_BYTES, AppExchange, ClientDisconnected
from tests.apps.exchanges import request


class Told:
    """Counts, for either side, how often it was told to look."""

    def __init__(self) -> None:
        self.loop = 0
        self.app = 0

    def exchange(self, body: bytes = b"", more: bool = False) -> AppExchange:
        exchange = AppExchange(request(size=-1, more=more), body, lambda _: self.count_loop())
        exchange.watch(self.count_app)
        return exchange

    def count_loop(self) -> None:
        self.loop += 1

    def count_app(self) -> None:
        self.app += 1


def test_time_counts_from_the_last_byte_that_moved(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dws.apps.exchange.monotonic", iter([1.0, 2.0]).__next__)
    exchange = Told().exchange(more=True)
    exchange.feed(b"one", more=True)
    assert exchange.moved_at == 1.0
    assert (exchange.receive(), exchange.moved_at) == (b"one", 2.0)
    assert (exchange.receive(), exchange.moved_at) == (None, 2.0)


def test_a_body_comes_part_by_part_and_ends() -> None:
    told = Told()
    exchange = told.exchange(b"one", more=True)
    assert exchange.receive() == b"one"
    assert exchange.receive() is None
    exchange.feed(b"two", more=True)
    exchange.feed(b"", more=False)
    assert told.app == 2
    assert [exchange.receive(), exchange.receive(), exchange.receive()] == [b"two", b"", b""]


def test_the_loop_is_told_when_a_full_body_has_room_again() -> None:
    told = Told()
    exchange = told.exchange(b"x" * ROOM_BYTES, more=True)
    assert not exchange.wants_body
    exchange.receive()
    assert exchange.wants_body
    assert told.loop == 1


def test_an_answer_is_taken_in_pieces_and_the_app_is_told_of_room() -> None:
    told = Told()
    exchange = told.exchange()
    exchange.start(200, [])
    assert exchange.send(b"a")
    assert not exchange.send(b"b" * ROOM_BYTES)
    assert not exchange.has_room()
    assert exchange.take(10) == (b"a", True)
    assert exchange.take(10) == (b"b" * ROOM_BYTES, True)
    assert exchange.has_room()
    assert told.app >= 1
    exchange.end()
    assert exchange.take(10) == (b"", False)


def test_an_answer_that_breaks_off_gives_what_there_is_and_never_ends() -> None:
    told = Told()
    exchange = told.exchange()
    exchange.start(200, [])
    exchange.send(b"half")
    assert not exchange.broken
    before = told.loop
    exchange.fail("the app failed")
    assert told.loop == before + 1
    assert exchange.broken == "the app failed"
    assert exchange.take(10) == (b"half", True)
    assert exchange.take(10) == (b"", True)
    assert not exchange.ended


def test_who_has_left_is_noticed_by_all_that_the_app_calls_but_for_the_end() -> None:
    told = Told()
    exchange = told.exchange(b"body")
    exchange.leave()
    assert told.app == 1
    assert exchange.is_gone
    for call in (
        exchange.receive,
        exchange.has_room,
        lambda: exchange.start(200, []),
        lambda: exchange.send(b""),
        lambda: exchange.respond(200, [], b""),
    ):
        with pytest.raises(ClientDisconnected):
            call()
    exchange.end()
    exchange.fail("too late")
