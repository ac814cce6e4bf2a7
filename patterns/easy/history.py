"""What a publisher has said: the newest value of each topic, and the last updates by number.

What lives here: which updates a subscriber lacks, and which parts of all topics differ from what it knows.
What must not: sockets, clocks, disks, what a value is.

Guarantees
  - Numbers rise by one from update to update. `since` gives all updates after a number, or says that it
    cannot: then the subscriber compares digests of parts, and loads those that differ.
  - The updates kept have bytes_max at most, and the newest is kept whatever it has.
What it needs: memory for the newest value of each topic.

An update's frame is `pack([topic, value])`; None as the value ends the topic. The subscriber's side is the
`Follower` of `patterns/snapshot.py`.
"""

from collections import deque
from collections.abc import Iterable
from hashlib import blake2b
from typing import Final, Generic, NamedTuple

from patterns.easy.values import Value
from patterns.errors import RemoteError

PARTS: Final = 64
DIGEST_BYTES: Final = 8
NOTHING: Final = bytes(DIGEST_BYTES)


class Update(NamedTuple, Generic[Value]):
    """What is published. number: how many were before it, and one; of the newest values with which a
    subscriber begins, that of the last update."""

    topic: str
    value: Value
    number: int


def part_of(topic: str) -> int:
    return blake2b(topic.encode("utf-8", "surrogatepass"), digest_size=1).digest()[0] % PARTS


class Digests:
    """One for each part: equal ones stand for equal topics and values."""

    def __init__(self) -> None:
        self.parts = [NOTHING] * PARTS
        self._topics: list[dict[str, bytes]] = [{} for _ in range(PARTS)]

    def put(self, topic: str, frame: bytes | None) -> bool:
        """This is the topic's newest update, or it has ended; whether that is news."""
        part = part_of(topic)
        topics = self._topics[part]
        before = topics.pop(topic, NOTHING)
        after = NOTHING if frame is None else blake2b(frame, digest_size=DIGEST_BYTES).digest()
        if frame is not None:
            topics[topic] = after
        change = int.from_bytes(before, "big") ^ int.from_bytes(after, "big")
        self.parts[part] = (int.from_bytes(self.parts[part], "big") ^ change).to_bytes(DIGEST_BYTES, "big")
        return before != after

    def topics(self, part: int) -> list[str]:
        return sorted(self._topics[part])

    def differing(self, others: Iterable[bytes]) -> list[int]:
        return [part for part, other in enumerate(others) if other != self.parts[part]]


class History:
    """number: of the last update so far."""

    def __init__(self, bytes_max: int) -> None:
        self.number = 0
        self.digests = Digests()
        self._bytes_max = bytes_max
        self._newest: dict[str, bytes] = {}
        self._updates: deque[bytes] = deque()
        self._bytes = 0

    @property
    def first(self) -> int:
        """The number of the oldest update that is kept."""
        return self.number - len(self._updates) + 1

    def restore(self, topics: Iterable[tuple[str, bytes]], updates: Iterable[tuple[int, bytes]]) -> None:
        """What an earlier life had: the newest update of each topic; number and frame of the last updates."""
        for topic, frame in topics:
            self._newest[topic] = frame
            self.digests.put(topic, frame)
        for number, frame in updates:
            self.number = number - 1
            self._keep(frame)

    def publish(self, topic: str, frame: bytes, *, is_end: bool) -> None:
        """is_end: the topic has ended."""
        self._keep(frame)
        if is_end:
            self._newest.pop(topic, None)
        else:
            self._newest[topic] = frame
        self.digests.put(topic, None if is_end else frame)

    def since(self, number: int, bytes_max: int) -> list[bytes] | None:
        """Updates after this one, at least the first and at most so many bytes; None: not all are kept, or it
        is none of ours."""
        if not self.first - 1 <= number <= self.number:
            return None
        found: list[bytes] = []
        size = 0
        for at in range(number - self.first + 1, len(self._updates)):
            size += len(self._updates[at])
            if found and size > bytes_max:
                break
            found.append(self._updates[at])
        return found

    def page(self, part: int, after: str, bytes_max: int) -> tuple[list[bytes], bool]:
        """The newest updates of a part's topics after this one, by name; and whether these are all.

        RemoteError if there is no such part.
        """
        if not 0 <= part < PARTS:
            raise RemoteError(f"there is no part {part}")
        found: list[bytes] = []
        size = 0
        for topic in self.digests.topics(part):
            if topic > after:
                size += len(self._newest[topic])
                if found and size > bytes_max:
                    return found, False
                found.append(self._newest[topic])
        return found, True

    def _keep(self, frame: bytes) -> None:
        """The next update, which may push old ones out."""
        self.number += 1
        self._updates.append(frame)
        self._bytes += len(frame)
        while self._bytes > self._bytes_max and len(self._updates) > 1:
            self._bytes -= len(self._updates.popleft())

    def check(self) -> None:
        """Digests are those of the newest values, bounds hold."""
        made = Digests()
        for topic, frame in self._newest.items():
            made.put(topic, frame)
        assert made.parts == self.digests.parts
        assert self._bytes == sum(map(len, self._updates))
        assert self._bytes <= self._bytes_max or len(self._updates) == 1
