"""Requests that are well formed and absurd, to the web server's machine."""

from collections.abc import Iterator
from typing import Any

from dws.errors import OverBound
from dws.protocol.config import Config
from dws.protocol.messages import NO_ROOM, NOT_HELD, Fetch
from dws.stores.interface import Identity
from dws.webserver.registration import Endpoints
from dws.webserver.webserver import WebServer


class Shelf:
    """As much of a page store as serves reads: one page, too large to be fetched."""

    identity = Identity(bytes(16), 5, b"c" * 16, 1, 77)
    number = 0

    def __init__(self) -> None:
        self.reads = 0

    def place(self) -> bytes:
        return b""

    def get(self, name: str, version: int) -> bytes | None:
        self.reads += 1
        if name == "/huge":
            raise OverBound("too large at once")
        return {"/small": b"s", "/4 MiB": bytes(4 << 20)}.get(name)

    def get_each(self, pages: list[tuple[str, int]]) -> Iterator[bytes | None]:
        return (self.get(*page) for page in pages)


def shelf_server() -> tuple[WebServer, Shelf]:
    shelf: Any = Shelf()
    return WebServer("web-1", shelf, Endpoints("tcp://h:1", "tcp://h:2"), Config(), 0.0), shelf


def test_a_page_too_large_to_fetch_is_not_fetched() -> None:
    server, _ = shelf_server()
    fetched, data = server.fetch(Fetch([("/small", 1), ("/none", 1), ("/huge", 1), ("/small", 1)]))
    assert (fetched.sizes, data) == ([1, NOT_HELD, NO_ROOM, NO_ROOM], b"s")


def test_fetch_stops_reading_at_the_first_page_that_does_not_fit() -> None:
    server, shelf = shelf_server()
    fetched, data = server.fetch(Fetch([("/small", 1), *[("/4 MiB", 1)] * 999]))
    assert (fetched.sizes[:2], len(data), shelf.reads) == ([1, NO_ROOM], 1, 2)
