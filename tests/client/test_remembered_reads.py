"""Reads of a client that allows pages to be old: when the balancer is asked, and when not."""

from collections.abc import Callable

import pytest

from dws.client.download import ReadPages
from dws.client.operation import Directory, Operation, SimpleRequest
from dws.client.page_stream import StreamPage
from dws.client.upload import PutBatch, RemovePages
from dws.errors import NeverStored, NotFound
from dws.protocol.messages import (
    Because,
    Fetch,
    List,
    Listing,
    Locate,
    PageStat,
    Read,
    Record,
    Stat,
    Stated,
    Why,
)
from tests.client.download_by_hand import LARGE, Hand, Library
from tests.client.upload_by_hand import item

STALE_S = 5.0


def first(library: Library, *names: str) -> Hand:
    """A client's first read."""
    return _read(library, Directory(STALE_S), 100.0, *names).run()


def then(before: Hand, *names: str) -> Hand:
    return _read(before.library, before.directory, before.now, *names)


def _read(library: Library, directory: Directory, now: float, *names: str) -> Hand:
    return Hand(lambda directory, now: ReadPages(directory, now + 10, list(names)), library, directory, now)


def stream(before: Hand, name: str) -> Hand:
    return Hand(
        lambda directory, now: StreamPage(directory, now, 10, name),
        before.library,
        before.directory,
        before.now,
    )


def test_repeated_read_needs_no_lookup_within_max_stale_s() -> None:
    hand = first(Library(a=(b"x", [1, 2])), "/a")
    again = then(hand, "/a").run()
    assert again.operation.result == ({"/a": b"x"}, [])
    assert [(type(send.message), send.server) for send in again.asked] == [(Fetch, 2)]
    hand.now += STALE_S + 0.1
    assert len(then(hand, "/a").run().kinds(Locate)) == 1


def test_every_read_does_a_lookup_without_max_stale_s() -> None:
    library = Library(a=(b"x", [1]))
    hand = Hand(lambda directory, now: ReadPages(directory, now + 10, ["/a"]), library).run()
    assert len(then(hand, "/a").run().kinds(Locate)) == 1


@pytest.mark.parametrize(("again", "data"), [(then, b"new"), (stream, b"new"), (stream, LARGE)])
def test_a_version_that_is_gone_is_looked_up_at_once(again: Callable[..., Hand], data: bytes) -> None:
    library = Library(a=(b"old" if data == b"new" else LARGE[:-1], [1, 2]))
    hand = first(library, "/a")
    library.pages["/a"] = (2, data, [1, 2])
    read = again(hand, "/a").run()
    got = read.operation.result[0]["/a"] if again is then else b"".join(read.operation.ready)  # type: ignore[attr-defined]
    assert got == data and len(read.kinds(Locate)) == 1
    assert read.now == hand.now and not hand.directory.avoid(hand.now), "the holder was taken to have failed"


def test_stream_of_a_large_page_uses_the_cached_location() -> None:
    hand = first(Library(a=(LARGE, [1, 2])), "/a")
    read = stream(hand, "/a").run()
    assert b"".join(read.operation.ready) == LARGE  # type: ignore[attr-defined]
    assert not read.kinds(Locate) and {send.server for send in read.kinds(Read)} == {2}


def test_unresponsive_holder_delays_only_the_first_cached_read() -> None:
    library = Library(a=(b"x", [1, 2]), b=(b"y", [1, 2]))
    hand = first(library, "/a", "/b")
    library.silent = {2}
    slow = then(hand, "/a").run()
    assert slow.operation.result == ({"/a": b"x"}, []) and slow.now > hand.now
    hand.now = slow.now + 2.5  # so that the complaint itself is forgotten
    for name in ("/a", "/b", "/a", "/b"):
        quick = then(hand, name).run()
        assert [send.server for send in quick.asked] == [1]


def test_a_page_that_was_not_found_is_looked_up_again() -> None:
    library = Library()
    hand = first(library, "/a")
    assert isinstance(hand.operation.error, NotFound)
    library.pages["/a"] = (1, b"x", [1])
    assert then(hand, "/a").run().operation.result == ({"/a": b"x"}, [])


@pytest.mark.parametrize("is_done", [True, False])
@pytest.mark.parametrize("kind", [PutBatch, RemovePages])
def test_put_and_remove_invalidate_the_cached_location(kind: type[Operation], is_done: bool) -> None:
    hand = first(Library(a=(b"x", [1]), b=(b"y", [1])), "/a")
    then(hand, "/b").run()
    change: Operation
    if kind is PutBatch:
        change = PutBatch(hand.directory, hand.now + 10, lambda: bytes(16), [item("/a")], 2)
    else:
        change = RemovePages(hand.directory, hand.now + 10, lambda: bytes(16), {"/a": 0})
    if is_done:
        change.finish(None)
    else:
        change.fail(NeverStored("no"))
    assert then(hand, "/a").run().kinds(Locate) and not then(hand, "/b").run().kinds(Locate)


RECORD = Record("/a", 2, bytes(16), 1, bytes(32), b"", "", 0.0, 1)


@pytest.mark.parametrize(
    ("request_", "answer"),
    [
        (Stat(["/a"]), Stated([PageStat(RECORD, [])])),
        (Stat(["/a"]), Stated([None])),
        (List("/", "", 9), Listing([RECORD], False)),
        (Why("/a"), Because("least-load", 2, "", [])),
    ],
    ids=lambda message: type(message).__name__,
)
def test_stat_list_and_why_replies_invalidate_an_outdated_location(request_: object, answer: object) -> None:
    hand = first(Library(a=(b"x", [1])), "/a")
    asks = SimpleRequest(hand.directory, hand.now + 5, request_)
    asks.start(hand.now)
    asks.answered("call", answer, b"", hand.now)
    assert then(hand, "/a").run().kinds(Locate)
