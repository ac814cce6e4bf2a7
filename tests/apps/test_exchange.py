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


def test_activity_time_advances_only_when_body_bytes_move(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dws.apps.exchange.monotonic", iter([1.0, 2.0]).__next__)
    exchange = Told().exchange(more=True)
    exchange.feed(b"one", more=True)
    assert exchange.moved_at == 1.0
    assert (exchange.receive(), exchange.moved_at) == (b"one", 2.0)
    assert (exchange.receive(), exchange.moved_at) == (None, 2.0)


def test_request_body_is_received_in_parts_until_eof() -> None:
    told = Told()
    exchange = told.exchange(b"one", more=True)
    assert exchange.receive() == b"one"
    assert exchange.receive() is None
    exchange.feed(b"two", more=True)
    exchange.feed(b"", more=False)
    assert told.app == 2
    assert [exchange.receive(), exchange.receive(), exchange.receive()] == [b"two", b"", b""]


def test_loop_is_notified_when_a_full_body_buffer_has_room_again() -> None:
    told = Told()
    exchange = told.exchange(b"x" * ROOM_BYTES, more=True)
    assert not exchange.wants_body
    exchange.receive()
    assert exchange.wants_body
    assert told.loop == 1


def test_response_is_consumed_in_parts_and_app_is_notified_of_free_space() -> None:
    told = Told()
    exchange = told.exchange()
    exchange.start(200, [])
    assert exchange.send(b"a")
    assert not exchange.send(b"b" * ROOM_BYTES)
    assert not exchange.has_room()
    assert exchange.take(10) == (b"a", True)
    for _ in range(2):
        assert exchange.take(ROOM_BYTES // 2, splits=True) == (b"b" * (ROOM_BYTES // 2), True)
    assert exchange.has_room()
    assert told.app >= 1
    exchange.end()
    assert exchange.take(10) == (b"", False)


def test_aborted_response_yields_buffered_data_but_never_completes() -> None:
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


def test_app_calls_raise_after_client_disconnect_except_end_and_fail() -> None:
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
