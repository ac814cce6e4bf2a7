"""Pieces: whatever size they have, are lost in, or come late in, each chunk is handed on once and whole."""

from random import Random

from hypothesis import given
from hypothesis import strategies as st

from patterns.line import NEAR_BYTES, PIECE_MIN_BYTES, START_BYTES, Line, Share
from patterns.pieces import Pieces
from patterns.transfer import Transfer

CHUNK = 16 * PIECE_MIN_BYTES
DATA = Random(1).randbytes(5 * CHUNK + PIECE_MIN_BYTES + 3)


def made() -> tuple[Transfer, Pieces]:
    transfer = Transfer(len(DATA), CHUNK, 100 * CHUNK)
    return transfer, Pieces(transfer)


def line(window_bytes: int) -> Line:
    one = Line()
    one.window_bytes = window_bytes
    return one


def test_unmeasured_line_starts_with_a_few_small_pieces() -> None:
    _, pieces = made()
    asked = pieces.ask(Share(Line()))
    assert [length for _, length in asked] == [PIECE_MIN_BYTES] * (START_BYTES // PIECE_MIN_BYTES)


def test_over_a_quick_line_a_chunk_is_one_piece_and_is_not_copied() -> None:
    _, pieces = made()
    asked = pieces.ask(Share(line(NEAR_BYTES)))
    assert asked == [(at, min(CHUNK, len(DATA) - at)) for at in range(0, len(DATA), CHUNK)]
    body = memoryview(DATA)[:CHUNK]
    assert pieces.came(0, body, 7) == (0, body, {7})


def test_chunk_records_the_source_of_each_of_its_pieces() -> None:
    _, pieces = made()
    asked = pieces.ask(Share(line(2 * CHUNK)))
    whole = None
    for number, (offset, length) in enumerate(asked):
        whole = whole or pieces.came(offset, DATA[offset : offset + length], number % 3)
    assert whole is not None and bytes(whole[1]) == DATA[:CHUNK] and whole[2] == {0, 1, 2}


@given(st.randoms(use_true_random=False), st.lists(st.sampled_from(["come", "come", "come", "lose"])))
def test_every_chunk_comes_once_and_whole(rng: Random, steps: list[str]) -> None:
    transfer, pieces = made()
    share = Share(Line())
    sent: list[tuple[int, int]] = []
    late: list[tuple[int, int]] = []
    chunks: dict[int, bytes] = {}
    for step in [*steps, *["come"] * 1000]:
        sent += pieces.ask(share)
        if step == "lose":
            pieces.lost()
            late, sent = late + sent, []
            share.end()
            share = Share(line(rng.choice([START_BYTES, CHUNK, NEAR_BYTES])))
        elif sent or late:
            is_late = bool(late) and (not sent or rng.random() < 0.3)
            offset, length = (late if is_late else sent).pop(0)
            if not is_late:
                share.came(length, 0.0, 0.1)
            whole = pieces.came(offset, DATA[offset : offset + length])
            if whole is not None:
                assert whole[0] not in chunks
                chunks[whole[0]] = bytes(whole[1])
                transfer.arrive(whole[0])
        pieces.check()
        if transfer.done and not (sent or late):
            break
    assert transfer.done and pieces.is_asked
    assert b"".join(chunks[offset] for offset in sorted(chunks)) == DATA


def test_remainder_of_a_lost_piece_is_requested_after_a_shorter_piece_arrives() -> None:
    size = 2 * PIECE_MIN_BYTES
    pieces, quick = Pieces(Transfer(size, size, size)), Line()
    quick.window_bytes = 8 * size
    assert pieces.ask(Share(quick)) == [(0, size)]
    pieces.came(0, bytes(PIECE_MIN_BYTES))
    pieces.lost()
    assert pieces.ask(Share(Line())) == [(PIECE_MIN_BYTES, PIECE_MIN_BYTES)]
