"""Replication demo: a publisher changes a key-value table 20 times per second; a follower keeps a copy.

The follower compares checksums of the table's 8 hash buckets, loads those that differ, and then receives
numbered updates. With --fault, some updates are lost and the follower's copy is silently corrupted.
"""

import json
import math
import time
from collections import deque
from hashlib import blake2b
from random import Random
from typing import Any, Final

import zmq

from patterns.demos.processes import QUANTUM, Asker, Child, Parent, play, run_for, run_until
from patterns.snapshot import APPLY, LIVE, Feed, Follower
from patterns.zeromq.reactor import Reactor

PARTS: Final = 8
ENTRIES: Final = 200
CHANGE_S: Final = 0.05
TIMEOUT_S: Final = 0.3
BEHIND_S: Final = 2.0
#: The number of updates kept for resending. A follower that is further behind must resync.
LOG_MAX: Final = 1000

Table = dict[str, int]
#: A follower's request: None for the summaries, an int for the entries of that part, or {"part": number} for
#: one change in that part, after which the publisher pauses until the next request for summaries.
Wish = int | dict[str, int] | None


def part_of(key: str) -> int:
    return blake2b(key.encode(), digest_size=1).digest()[0] % PARTS


def summaries(table: Table) -> list[int]:
    """Return a checksum for each hash bucket of a key-value table: the sum of its entries' hashes."""
    # A sum is used because it could be updated incrementally.
    sums = [0] * PARTS
    for key, value in table.items():
        digest = blake2b(f"{key}={value}".encode(), digest_size=8).digest()
        sums[part_of(key)] = (sums[part_of(key)] + int.from_bytes(digest, "big")) % (1 << 64)
    return sums


class Publisher:
    """Owns the demo's key-value table, sends its updates to the follower, and serves resync requests."""

    def __init__(self, child: Child, endpoint: str, follower: str) -> None:
        self.table: Table = {f"key-{number}": 0 for number in range(ENTRIES)}
        self._child = child
        self._follower = follower
        self._random = Random(1)
        self._log: deque[tuple[int, str, int]] = deque(maxlen=LOG_MAX)
        self._feed = Feed(pause_s=0.2)
        self._asker = Asker(child.context, self._answered, self._unanswered)
        self._change_at = time.monotonic()
        self._service = child.service(endpoint, self._answer)
        self.loop = child.reactor(lambda: self._change_at, self._round)
        self.loop.add(self._service.socket, self._service.drain, QUANTUM)
        self._asker.join(self.loop)

    def _round(self, now: float) -> None:
        self._asker.expire(now)
        if now >= self._change_at:
            self._change_at = now + CHANGE_S
            self._change(list(self.table))
        after = self._feed.poll(now)
        if after is not None:
            updates = [update for update in self._log if update[0] > after]
            body = json.dumps([self._feed.number, summaries(self.table), updates]).encode()
            self._asker.ask(self._follower, body, after, TIMEOUT_S)

    def _change(self, keys: list[str]) -> None:
        key = self._random.choice(keys)
        self.table[key] += 1
        self._feed.number += 1
        self._log.append((self._feed.number, key, self.table[key]))

    def _answer(self, peer: bytes, frame: bytes, body: memoryview, _data: "zmq.Frame | None") -> None:
        query: Wish = json.loads(bytes(body))
        if isinstance(query, dict):
            self._change([key for key in self.table if part_of(key) == query["part"]])
            self._change_at = math.inf
            answer: Any = self._feed.number
        elif query is None:
            self._change_at = min(self._change_at, time.monotonic() + CHANGE_S)
            self._feed.follow(self._feed.number)
            answer = [self._feed.number, summaries(self.table)]
        else:
            answer = {key: value for key, value in self.table.items() if part_of(key) == query}
        self._service.reply(peer, frame, json.dumps(answer).encode())

    def _answered(self, _after: int, body: bytes, _data: bytes) -> None:
        self._feed.answered(json.loads(body), time.monotonic())

    def _unanswered(self, after: int) -> None:
        self._child.say(f"updates after number {after} were not acknowledged; resending them")
        self._feed.unanswered(time.monotonic())


def publisher(child: Child, endpoint: str, follower: str) -> None:
    Publisher(child, endpoint, follower).loop.run()


class Replica:
    """The demo's follower: it keeps a copy of the publisher's key-value table, and can inject faults."""

    def __init__(self, parent: Parent) -> None:
        self.follower = Follower(BEHIND_S)
        self.table: Table = {}
        self.deaf = False
        self.rests_at: int | None = None
        """The number of the publisher's last update once the demo has paused the publisher, or None."""
        self.endpoint = parent.endpoint("follower")
        self._parent = parent
        self._publisher = parent.endpoint("publisher")
        self.asker = Asker(parent.context, self._on_reply, self._on_expired)
        self._service = parent.service(self.endpoint, self._updates)
        self.loop = Reactor(self.asker.requester.wake_at, self.asker.expire, longest_wait_s=0.1)
        self.loop.add(self._service.socket, self._service.drain, QUANTUM)
        self.asker.join(self.loop)

    def begin(self) -> None:
        self.follower.begin()
        self._ask(None)

    def ask_for_one_change(self, part: int) -> None:
        self.rests_at = None
        self._ask({"part": part})

    def _ask(self, query: Wish) -> None:
        self.asker.ask(self._publisher, json.dumps(query).encode(), query, within_s=10)

    def _on_reply(self, query: Wish, body: bytes, _data: bytes) -> None:
        answer = json.loads(body)
        if isinstance(query, dict):
            self.rests_at = answer
            return
        if query is None:
            number, theirs = answer
            ours = summaries(self.table)
            differing = [at for at in range(PARTS) if theirs[at] != ours[at]]
            self._parent.say(f"table checksums at update {number}: {len(differing)} of {PARTS} parts differ")
            self.follower.compare(number, differing)
        else:
            kept = {key: value for key, value in self.table.items() if part_of(key) != query}
            self.table = kept | answer
            self.follower.loaded()
        if self.follower.part is not None:
            self._ask(self.follower.part)
        elif self.follower.state == LIVE:
            self._parent.say(f"the replica is in sync at update {self.follower.applied}")

    def _on_expired(self, query: Wish) -> None:
        self._ask(query)

    def _updates(self, peer: bytes, frame: bytes, body: memoryview, _data: "zmq.Frame | None") -> None:
        if self.deaf:
            return
        number, theirs, updates = json.loads(bytes(body))
        for update, key, value in updates:
            if self.follower.update(update) == APPLY:
                self.table[key] = value
        applied = self.follower.applied if self.follower.state == LIVE else -1
        self._service.reply(peer, frame, json.dumps(applied).encode())
        agrees = number != self.follower.applied or theirs == summaries(self.table)
        if self.follower.seen(number, agrees, time.monotonic()):
            self._parent.say(f"checksums differ from the publisher's at update {number}; starting a resync")
            self.begin()


def run(fault: bool) -> None:
    with Parent(__name__, "follower") as parent:
        replica = Replica(parent)
        parent.start("publisher", "publisher", parent.endpoint("publisher"), replica.endpoint)
        replica.begin()
        _follow(parent, replica, 20)
        if fault:
            _lose_updates(parent, replica)
            _damage(parent, replica)
        counters = dict(replica.follower.counters)
        parent.say(f"the replica ends in sync at update {replica.follower.applied}; counters: {counters}")


def _follow(parent: Parent, replica: Replica, updates: int) -> None:
    follower = replica.follower
    run_until(replica.loop, lambda: follower.state == LIVE, "a live replica")
    target = follower.applied + updates
    run_until(replica.loop, lambda: follower.applied >= target, f"{updates} updates")
    parent.say(f"the replica has applied updates up to {follower.applied}, in order and once each")


def _lose_updates(parent: Parent, replica: Replica) -> None:
    parent.say("injected fault: all updates to the replica are lost for half a second")
    replica.deaf = True
    run_for(replica.loop, 0.5)
    replica.deaf = False
    _follow(parent, replica, 20)


def _damage(parent: Parent, replica: Replica) -> None:
    # Pause the publisher, so that no other part differs. One change to this part will reveal the damage.
    part = part_of("stray")
    replica.ask_for_one_change(part)
    run_until(replica.loop, lambda: replica.follower.applied == replica.rests_at, "the publisher to pause")
    # Add a key that the publisher does not have, because an update could repair any existing key.
    replica.table["stray"] = 1
    compared = replica.follower.counters["compared"]
    parent.say("injected fault: an extra entry is written to the replica, bypassing replication")
    replica.ask_for_one_change(part)
    run_until(replica.loop, lambda: replica.follower.counters["compared"] > compared, "a new comparison")
    _follow(parent, replica, 20)


if __name__ == "__main__":
    play({"publisher": publisher})
