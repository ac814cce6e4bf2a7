"""Failure detection with heartbeats over PUB/SUB: each peer is alive, suspect or dead.

Guarantees
  - A peer that sends heartbeats is alive. It becomes suspect after suspect_s of silence, or when its
    connection is reported down. It is dead after dead_s of silence, or after down_dead_s if its connection is
    also down. Each state change is reported once.
  - Duplicate or reordered heartbeats, and those of an older incarnation (process start number), never revive
    a peer. Each peer numbers its heartbeats, and gaps in those sequence numbers are counted.
  - Time during which the watcher itself was paused does not count as silence of its peers.
Not guaranteed: that a silent peer has stopped. Suspicion is only a hint.

Call `Watcher.join` for each incarnation of a peer, for example when the peer registers with a request. If
peers send only heartbeats, call it on the first heartbeat of a peer whose `Watcher.state` is None. Heartbeats
from unknown peers are ignored and counted in `counters["stranger"]`. If that counter rises, a `join` is
missing.

Frame, big endian (the realm is the cluster's id):
  0  u8   signature 0xD8      4  16 B realm            44 u64 sequence
  1  u8   version 1           20 16 B peer             52     body
  2  u16  0                   36 u64  incarnation

Based on the zguide's "Paranoid Pirate". Sequence numbers reveal messages that PUB dropped silently, and
incarnations distinguish a restart from a short outage.
"""

import struct
from collections import Counter, deque
from typing import Final, NamedTuple

from patterns.errors import LocalError, RemoteError
from patterns.ids import InRealm, demand_id

SIGNATURE: Final = 0xD8
VERSION: Final = 1
HEADER: Final = struct.Struct(">BBH16s16sQQ")
HEADER_BYTES: Final = HEADER.size

ALIVE, SUSPECT, DEAD = "alive", "suspect", "dead"
BEAT, SILENT, DOWN, UP, LOST = "beat", "silent", "down", "up", "lost"

#: (state, event) → next state. Unlisted pairs leave the state unchanged.
TRANSITIONS: Final[dict[tuple[str, str], str]] = {
    (ALIVE, SILENT): SUSPECT,
    (ALIVE, DOWN): SUSPECT,
    (SUSPECT, BEAT): ALIVE,
    (SUSPECT, LOST): DEAD,
    (DEAD, BEAT): ALIVE,
}

_HISTORY: Final = 32
_GAP_MAX: Final = 1 << 20


class Beater(InRealm):
    """Builds one peer's heartbeat frames. `realm` (the cluster's id) and `peer` (its own) are 16 bytes."""

    def __init__(self, realm: bytes, peer: bytes, incarnation: int) -> None:
        self.realm = realm
        self._peer = demand_id("peer id", peer)
        self._incarnation = incarnation
        self._sequence = 0

    def beat(self, body: bytes) -> bytes:
        self._sequence += 1
        header = HEADER.pack(
            SIGNATURE, VERSION, 0, self._realm, self._peer, self._incarnation, self._sequence
        )
        return header + body


class ParsedBeat(NamedTuple):
    realm: bytes
    peer: bytes
    incarnation: int
    sequence: int
    body: memoryview


def parse(frame: bytes) -> ParsedBeat:
    """Decode a heartbeat frame. Raise RemoteError if it is malformed."""
    if len(frame) < HEADER_BYTES:
        raise RemoteError(f"heartbeat frame is too short: {len(frame)} bytes, minimum {HEADER_BYTES}")
    signature, version, _, realm, peer, incarnation, sequence = HEADER.unpack_from(frame)
    if (signature, version) != (SIGNATURE, VERSION):
        raise RemoteError(f"not a heartbeat frame: it starts with {frame[:4].hex()}")
    return ParsedBeat(realm, peer, incarnation, sequence, memoryview(frame)[HEADER_BYTES:])


class _Peer:
    __slots__ = ("down_since", "heard", "incarnation", "sequence", "state")

    def __init__(self, incarnation: int, now: float) -> None:
        self.incarnation = incarnation
        self.sequence = 0
        self.state = ALIVE
        self.heard = now
        self.down_since: float | None = None


class Watcher:
    """A failure detector that tracks the state of each peer from its heartbeats.

    Args:
        suspect_s: Silence after which a peer is suspect. A smaller value detects hangs sooner. Use at least
            two heartbeat intervals, or a single lost heartbeat causes suspicion.
        down_dead_s: Time after which a disconnected peer is dead. Make it longer than a process restart, or
            every restart triggers recovery work such as copying data.
        dead_s: Silence after which a peer that is still connected (a hung process) is dead.
        asleep_s: A longer gap between two polls means that the watcher itself was paused. While there are
            peers, `wake_at` schedules two polls per such interval.
    """

    def __init__(self, suspect_s: float, down_dead_s: float, dead_s: float, asleep_s: float = 0.5) -> None:
        if not 0 < suspect_s < dead_s or not 0 < down_dead_s <= dead_s:
            raise LocalError("timeouts must satisfy 0 < suspect_s < dead_s and 0 < down_dead_s <= dead_s")
        self._suspect_s = suspect_s
        self._down_dead_s = down_dead_s
        self._dead_s = dead_s
        self._asleep_s = asleep_s
        self._polled = 0.0
        # Ordered by last heartbeat, so `poll` inspects only silent peers and is cheap while all are healthy.
        self._peers: dict[bytes, _Peer] = {}
        self._suspects: dict[bytes, None] = {}
        self.counters: Counter[str] = Counter()
        self._history: deque[str] = deque(maxlen=_HISTORY)

    def state(self, peer: bytes) -> str | None:
        known = self._peers.get(peer)
        return known.state if known else None

    def heard_at(self, peer: bytes) -> float | None:
        known = self._peers.get(peer)
        return known.heard if known else None

    def join(self, peer: bytes, incarnation: int, now: float) -> list[tuple[bytes, str]]:
        """Start monitoring a peer's heartbeats. The peer counts as alive from now.

        `incarnation` is the peer's process start number. Raise RemoteError if a higher one is known. Return
        the state changes as (peer, new state).
        """
        known = self._peers.get(demand_id("peer id", peer))
        if known is not None and incarnation < known.incarnation:
            self.counters["stale-incarnation"] += 1
            raise RemoteError(f"stale incarnation {incarnation}, latest: {known.incarnation}", self._history)
        if not self._peers:
            self._polled = now
        if known is None or incarnation > known.incarnation:
            fresh = _Peer(incarnation, now)
            if known is not None:
                fresh.state = known.state
            self._peers[peer] = fresh
        self._peers[peer].down_since = None
        return self._heard(peer, now)

    def beat(self, peer: bytes, incarnation: int, sequence: int, now: float) -> list[tuple[bytes, str]]:
        """Record a peer's heartbeat and return the resulting changes as (peer, new state).

        Outdated heartbeats, and those from peers not registered with `join`, are counted and dropped.
        """
        known = self._peers.get(peer)
        if known is None:
            self.counters["stranger"] += 1
            return []
        if incarnation != known.incarnation:
            self.counters["stale-incarnation"] += 1
            return []
        if sequence <= known.sequence:
            self.counters["repeated"] += 1
            return []
        if sequence > known.sequence + 1 and known.sequence:
            # Cap the gap, so that a bogus sequence number cannot make the counter too large to report.
            self.counters["lost-beats"] += min(sequence - known.sequence - 1, _GAP_MAX)
        known.sequence = sequence
        return self._heard(peer, now)

    def down(self, peer: bytes, now: float) -> list[tuple[bytes, str]]:
        """Record a lost connection, which makes a live peer suspect. Return (peer, new state) changes."""
        known = self._peers.get(peer)
        if known is None:
            return []
        if known.down_since is None:
            known.down_since = now
        return self._step(peer, known, DOWN)

    def up(self, peer: bytes) -> None:
        """Record that the peer has reconnected. It becomes alive only with its next heartbeat."""
        known = self._peers.get(peer)
        if known is not None:
            known.down_since = None

    def forget(self, peer: bytes) -> None:
        self._peers.pop(peer, None)
        self._suspects.pop(peer, None)

    def poll(self, now: float) -> list[tuple[bytes, str]]:
        """Mark peers whose heartbeats have stopped as suspect or dead, and return (peer, new state) changes.

        Pass in all queued heartbeats before calling this.
        """
        if self._peers and now - self._polled > self._asleep_s:
            self._discount_pause(now)
        self._polled = now
        changes: list[tuple[bytes, str]] = []
        for peer, known in self._peers.items():
            # Use the same sum as wake_at, so that rounding cannot make a poll at that time miss the timeout.
            if now < known.heard + self._suspect_s:
                break
            if known.state == ALIVE:
                changes += self._step(peer, known, SILENT)
        for peer in list(self._suspects):
            if now >= self._dead_at(self._peers[peer]):
                changes += self._step(peer, self._peers[peer], LOST)
        return changes

    def wake_at(self) -> float | None:
        """Return when to call `poll` next to detect silent peers, or None if no peer is monitored."""
        if not self._peers:
            return None
        # Poll often enough that the time between two polls is not mistaken for a pause of this process.
        times = [self._polled + self._asleep_s / 2]
        times += [self._dead_at(self._peers[peer]) for peer in self._suspects]
        for known in self._peers.values():
            if known.state == ALIVE:
                times.append(known.heard + self._suspect_s)
                break
        return min(times)

    def _dead_at(self, known: _Peer) -> float:
        silent = known.heard + self._dead_s
        if known.down_since is None:
            return silent
        # A heartbeat sent before the disconnect may be read after the disconnect was reported.
        return min(silent, max(known.heard, known.down_since) + self._down_dead_s)

    def _discount_pause(self, now: float) -> None:
        slept_s = now - self._polled
        self.counters["asleep"] += 1
        self._history.append(f"slept {slept_s:.3f} s")
        # Clamp to now: events recorded during or after the pause must not move into the future.
        for known in self._peers.values():
            known.heard = min(now, known.heard + slept_s)
            if known.down_since is not None:
                known.down_since = min(now, known.down_since + slept_s)

    def _heard(self, peer: bytes, now: float) -> list[tuple[bytes, str]]:
        known = self._peers.pop(peer)
        self._peers[peer] = known
        known.heard = now
        return self._step(peer, known, BEAT)

    def _step(self, peer: bytes, known: _Peer, event: str) -> list[tuple[bytes, str]]:
        after = TRANSITIONS.get((known.state, event), known.state)
        if after == known.state:
            return []
        self._history.append(f"{peer.hex()[:8]} {known.state} --{event}--> {after}")
        known.state = after
        if after == SUSPECT:
            self._suspects[peer] = None
        else:
            self._suspects.pop(peer, None)
        return [(peer, after)]

    def check(self) -> None:
        """Assert that the set of suspect peers is accurate and that peers are sorted by last heartbeat."""
        assert set(self._suspects) == {p for p, k in self._peers.items() if k.state == SUSPECT}
        heard = [known.heard for known in self._peers.values()]
        assert heard == sorted(heard)
