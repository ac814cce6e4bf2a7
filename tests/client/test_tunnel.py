"""The wire format of the tunnel."""

import random
import tracemalloc

import pytest

from dws.client.tunnel import PIECE_MAX_BYTES, REQUEST_MAX_BYTES, Envelope, EnvelopeReader
from dws.errors import OverBound


def test_envelope_has_the_specified_bytes():
    (piece,) = Envelope("e", b"fr", b"dat").pieces()
    assert piece == bytes.fromhex("01 01 00000002 00000003") + b"efrdat"


@pytest.mark.parametrize("seed", range(20))
def test_envelopes_survive_any_division_into_pieces(seed):
    rng = random.Random(seed)
    sizes = (0, 1, 9, 2000, PIECE_MAX_BYTES - 10, PIECE_MAX_BYTES, 3 * PIECE_MAX_BYTES + 1)

    def some_bytes():
        return rng.randbytes(rng.choice(sizes))

    sent = [
        Envelope(rng.choice(["", "tcp://a:1"]), some_bytes(), rng.choice([None, some_bytes()]))
        for _ in range(8)
    ]
    pieces = [piece for envelope in sent for piece in envelope.pieces()]
    assert max(map(len, pieces)) <= PIECE_MAX_BYTES
    stream, reader, received = memoryview(b"".join(pieces)), EnvelopeReader(REQUEST_MAX_BYTES), []
    assert len(stream) == sum(it.size_bytes for it in sent)
    while stream:
        size = rng.choice(sizes)
        reader.feed(stream[:size])
        stream = stream[size:]
        received += iter(reader.take, None)
    assert received == sent


def test_oversized_envelope_is_refused_by_its_first_bytes():
    reader = EnvelopeReader(100)
    reader.feed(next(Envelope("", bytes(91)).pieces())[:10])
    with pytest.raises(OverBound, match="101 bytes"):
        reader.next_size_bytes()


def test_tiny_pieces_take_little_more_memory_than_their_size():
    reader = EnvelopeReader(REQUEST_MAX_BYTES)
    tracemalloc.start()
    try:
        for _ in range(20_000):
            reader.feed(bytearray(1))
        traces = tracemalloc.take_snapshot().filter_traces([tracemalloc.Filter(True, "*tunnel*")]).traces
    finally:
        tracemalloc.stop()
    assert 20_000 <= sum(it.size for it in traces) < 40_000
