"""The bytes of a put on their way to its primary: which message brings what, and what is sent again."""

from random import Random

import pytest
from blake3 import blake3

from dws.client.outbox import Outbox
from dws.protocol.limits import CHUNK_BYTES, KIB, MIB
from patterns.line import NEAR_BYTES, PIECE_MIN_BYTES, START_BYTES, Line, Share
from tests.client.upload_by_hand import VERSION, item
from tests.support.seeds import seeds

SIZES = [0, 1, 300 * KIB, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, 3 * CHUNK_BYTES, 11 * MIB + 5]


def quick() -> Share:
    """Of a line over which a megabyte a message is not too much."""
    line = Line()
    line.window_bytes = NEAR_BYTES
    return Share(line)


def drain(outbox: Outbox, reorder: Random | None = None, share: Share | None = None) -> bytes:
    """Take a primary's part: all messages, in any order, some refused for now; the bytes of page 0."""
    share = share or quick()
    page, sent = bytearray(), []
    for _ in range(10_000):
        sent += outbox.next_messages(share)
        outbox.check()
        if not sent:
            break
        serial, parts, data = sent.pop(reorder.randrange(len(sent)) if reorder else 0)
        share.came(len(data), 0.0, 0.3)
        if reorder and reorder.random() < 0.2:
            outbox.failed(serial)
            continue
        if parts[-1].offset == len(page):
            page += data
        outbox.acknowledged(serial, len(page))
    assert outbox.all_acknowledged
    return bytes(page)


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("known", [True, False])
def test_outbox_sends_all_bytes_and_computes_the_size_and_digest(size: int, known: bool) -> None:
    data = Random(size).randbytes(size)
    outbox = Outbox([item("/a", data, known=known, rereadable=False)], set(), VERSION)
    assert drain(outbox) == data
    (page,) = outbox.commit_pages()
    assert (page.size, page.digest) == (size, blake3(data).digest())
    assert outbox.bytes_done == outbox.size_bytes == size


@pytest.mark.parametrize("seed", seeds(4, release=10))
def test_refused_and_early_chunks_are_sent_again_in_any_order(seed: int) -> None:
    data = Random(seed).randbytes(5 * CHUNK_BYTES + seed)
    outbox = Outbox([item("/a", data, known=bool(seed % 2))], set(), VERSION)
    assert drain(outbox, Random(seed)) == data


@pytest.mark.parametrize("size", SIZES)
def test_page_is_sent_in_small_pieces_over_a_slow_connection(size: int) -> None:
    data = Random(size).randbytes(size)
    outbox = Outbox([item("/a", data, known=bool(size % 2))], set(), VERSION)
    share = Share(Line())
    first = outbox.next_messages(share)
    assert all(len(data) <= PIECE_MIN_BYTES for _, _, data in first)
    assert sum(len(data) for _, _, data in first) == min(size, START_BYTES)
    outbox.lost()
    share.end()
    assert drain(outbox, share=Share(Line())) == data


def test_small_pages_share_messages_of_a_megabyte() -> None:
    items = [item(f"/{number}", bytes(100 * KIB)) for number in range(25)]
    outbox = Outbox(items, {3}, VERSION)
    messages = outbox.next_messages(quick())
    assert all(len(data) <= MIB for _, _, data in messages) and len(messages) == 3
    assert [part.page for _, parts, _ in messages for part in parts] == [n for n in range(25) if n != 3]


def test_acknowledgement_of_a_page_does_not_cover_the_previous_page() -> None:
    """A primary passes over parts that come too early, and answers about the last page of a message."""
    outbox = Outbox([item("/a", bytes(PIECE_MIN_BYTES + 1)), item("/b", b"b")], set(), VERSION)
    refused, *sent = outbox.next_messages(Share(Line()))
    outbox.failed(refused[0])
    have = [0, 0]
    while sent:
        for serial, parts, _ in sent:
            for part in parts:
                have[part.page] += part.length if part.offset == have[part.page] else 0
            outbox.acknowledged(serial, have[parts[-1].page])
        sent = outbox.next_messages(quick())
    assert outbox.all_acknowledged and have == [PIECE_MIN_BYTES + 1, 1]
