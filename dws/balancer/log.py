"""The log that several balancers share: its keys, and how entries follow each other.

What lives here: what succession.py and appending.py both have to know of it. What must not: when to write.

| key | value |
| --- | --- |
| `cluster` | Founding: which cluster's log this is, and which log |
| `leader` | Leader: which balancer leads; changes when another one does |
| `alive` | changes as long as the leader is there; GONE: it has left on purpose |
| `end` | number of the last entry, as 16 hexadecimal digits |
| `log/NUMBER` | Entry; numbers have 16 hexadecimal digits, without a gap from the oldest that is kept |
| `balancer/ENDPOINT` | Standing: a balancer that did not lead when it wrote that, and how far it was |

An entry is put on the condition that `end` is still the number before its own. That its position is empty
would not do: once the log is trimmed, that is true again for a question that was long on its way.
"""

from collections import deque
from collections.abc import Iterable
from typing import Final

import msgspec
from blake3 import blake3
from msgspec import Struct

from dws.stores.interface import Entry, Position, Step
from dws.stores.shared_log import Item

CLUSTER: Final = "cluster"
LEADER: Final = "leader"
ALIVE: Final = "alive"
END: Final = "end"
GONE: Final = b"gone"
#: Beginning and end of a range: "0" comes after "/".
LOG: Final = ("log/", "log0")
BALANCERS: Final = ("balancer/", "balancer0")

#: Entries that the log may have, however small they are.
ENTRIES_MAX: Final = 50_000
_DIGEST_BYTES: Final = 16


class Founding(Struct, array_like=True, frozen=True):
    cluster: bytes
    log: bytes


class Leader(Struct, array_like=True, frozen=True):
    """id: of one life of a balancer. endpoint: where it takes the requests of clients."""

    id: bytes
    epoch: int
    nonce: int
    name: str
    endpoint: str


class Standing(Struct, array_like=True, frozen=True):
    """id: as of a Leader."""

    id: bytes
    name: str
    endpoint: str
    number: int  # of the last entry that it has taken in
    hears: int = 0  # web servers, by their heartbeats


decode_founding = msgspec.msgpack.Decoder(Founding).decode
decode_leader = msgspec.msgpack.Decoder(Leader).decode
decode_standing = msgspec.msgpack.Decoder(Standing).decode
decode_entry = msgspec.msgpack.Decoder(Entry).decode


def end_at(number: int) -> bytes:
    return f"{number:016x}".encode()


def key_of(number: int) -> str:
    return f"{LOG[0]}{number:016x}"


def number_of(item: Item) -> int:
    return int(item.key.removeprefix(LOG[0]), 16)


def digest_of(value: bytes) -> bytes:
    return blake3(value).digest(_DIGEST_BYTES)


def next_step(position: Position, entry: Entry, value: bytes) -> Step:
    """Where a catalog is after this entry, the next one."""
    return Step(Position(position.log, position.number + 1, digest_of(value)), entry, len(value))


class Sizes:
    """Of the last entries that were taken in: how far back the log may reach in so many bytes. What was there
    before is not known, and was within the same bound."""

    def __init__(self) -> None:
        self._sizes: deque[tuple[int, int]] = deque()
        """Number of an entry, and its size."""
        self._bytes = 0

    def add(self, steps: Iterable[Step]) -> None:
        for step in steps:
            self._sizes.append((step.position.number, step.size_bytes))
            self._bytes += step.size_bytes

    def oldest(self, most_bytes: int) -> int:
        """The first of those that have no more bytes together; the others are forgotten. 0: all have."""
        forgotten = 0
        while (self._bytes > most_bytes and len(self._sizes) > 1) or len(self._sizes) > ENTRIES_MAX:
            forgotten, size_bytes = self._sizes.popleft()
            self._bytes -= size_bytes
        return forgotten + 1 if forgotten else 0
