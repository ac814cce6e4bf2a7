"""Request/reply over DEALER-ROUTER. Every request has an id, and either gets one reply or expires.

Guarantees
  - Each request is returned exactly once: by `Requester.receive` with its reply, or by `expire`.
  - Late, duplicate and unknown replies are counted and dropped.
  - `Replier.resolve` replies once to a request saved by `defer`, and a second attempt raises LocalError. The
    number of deferred requests is limited, in total and per peer.
Not guaranteed: that a request without a reply was not executed, or that a retried request is executed only
once. Requests must be idempotent.

Frame 0 of every message holds the header (big endian) and the body, because a separate frame would cost 1 µs
more to receive. Any further frames are bulk data.

  0  u8   signature 0xD7
  1  u8   version 1
  2  u8   kind: 1 request, 2 reply
  3  u8   0
  4  u64  request id, chosen by the requester
  12 16 B realm: the id of the target service or cluster, or zeros if not yet known
  28      body

Based on the zguide's "Lazy Pirate" and "asynchronous client/server". Ids and deadlines replace the lock-step
of a REQ socket, so a lost reply costs only one timeout.
"""

import heapq
import struct
from collections import Counter, deque
from collections.abc import Callable
from math import inf
from typing import Any, Final, Generic, TypeVar

from patterns.errors import LocalError, RemoteError
from patterns.ids import InRealm

SIGNATURE: Final = 0xD7
VERSION: Final = 1
REQUEST: Final = 1
REPLY: Final = 2
HEADER: Final = struct.Struct(">BBBBQ16s")
HEADER_BYTES: Final = HEADER.size
NO_REALM: Final = bytes(16)

_REQUEST_PREFIX: Final = bytes((SIGNATURE, VERSION, REQUEST, 0))
_REPLY_PREFIX: Final = bytes((SIGNATURE, VERSION, REPLY, 0))
_ID_MAX: Final = 0xFFFF_FFFF_FFFF_FFFF
_HISTORY: Final = 32
#: The deadline heap is rebuilt when its stale entries outnumber the live ones by this many.
_STALE_MAX: Final = 64

AWAITED = "awaited"
ANSWERED, EXPIRED, CANCELLED = "answered", "expired", "cancelled"

#: (request state, event) → next state, on the requester's side. Only AWAITED requests are stored. The other
#: states are final: any later reply with the same id is counted and dropped.
TRANSITIONS: Final[dict[tuple[str, str], str]] = {
    (AWAITED, "reply"): ANSWERED,
    (AWAITED, "deadline"): EXPIRED,
    (AWAITED, "cancel"): CANCELLED,
}

Tag = TypeVar("Tag")
Peer = TypeVar("Peer")


class Requester(InRealm, Generic[Tag]):
    """The client side of request/reply. It tracks pending requests for any number of sockets in one thread.

    Args:
        first_id: The first request id. Choose it at random, so that a restarted process does not accept late
            replies meant for its predecessor.
        realm: The 16-byte service id sent in every request. If it is all zeros and `learn_realm` is set, the
            realm of the first reply is adopted.
        pending_max: Maximum number of pending requests. The caller is expected to apply backpressure, so
            exceeding the limit raises LocalError.
    """

    def __init__(
        self, first_id: int, realm: bytes = NO_REALM, pending_max: int = 65_536, *, learn_realm: bool = False
    ) -> None:
        if not 0 <= first_id <= _ID_MAX:
            raise LocalError(f"first_id must be an unsigned 64-bit integer, got {first_id}")
        self.realm = realm
        self.counters: Counter[str] = Counter()
        self._learns = learn_realm and realm == NO_REALM
        self._next_id = first_id
        self._pending_max = pending_max
        self._pending: dict[int, tuple[float, Tag]] = {}
        self._deadlines: list[tuple[float, int]] = []
        # (event, request id) pairs, formatted only when an error is raised.
        self._recent: deque[tuple[str, int]] = deque(maxlen=_HISTORY)

    def __len__(self) -> int:
        return len(self._pending)

    def request(self, body: bytes, tag: Tag, deadline: float) -> tuple[int, bytes]:
        """Register a request and return (request id, frame to send).

        `tag` is any value of the caller's. It is returned when the request gets its reply or times out.
        """
        if len(self._pending) >= self._pending_max:
            raise LocalError(f"too many pending requests (limit: {self._pending_max})", self._history())
        request_id = self._next_id
        self._next_id = (request_id + 1) & _ID_MAX
        self._pending[request_id] = (deadline, tag)
        heapq.heappush(self._deadlines, (deadline, request_id))
        if len(self._deadlines) > 2 * len(self._pending) + _STALE_MAX:
            self._deadlines = [entry for entry in self._deadlines if entry[1] in self._pending]
            heapq.heapify(self._deadlines)
        return request_id, _REQUEST_PREFIX + request_id.to_bytes(8, "big") + self._realm + body

    def receive(self, frame: bytes) -> tuple[int, Tag, memoryview] | None:
        """Match a reply frame to its request, and return (request id, the caller's tag, reply body).

        Return None if the request is no longer pending. Raise RemoteError if the frame is not a reply.
        """
        if len(frame) < HEADER_BYTES or frame[:4] != _REPLY_PREFIX:
            self.counters["malformed"] += 1
            raise RemoteError(f"not a reply frame: header is {frame[:HEADER_BYTES].hex()}", self._history())
        request_id = int.from_bytes(frame[4:12], "big")
        pending = self._end(request_id, "reply")
        if pending is None:
            self.counters["unawaited"] += 1
            self._recent.append(("unawaited reply", request_id))
            return None
        if self._learns:
            self._realm = frame[12:HEADER_BYTES]
            self._learns = self._realm == NO_REALM
        return request_id, pending[1], memoryview(frame)[HEADER_BYTES:]

    def cancel(self, request_id: int) -> None:
        """Stop waiting for a request's reply. If the reply arrives later, it is counted and dropped."""
        self._end(request_id, "cancel")

    def expire(
        self, now: float, hoped_until: Callable[[Tag], float] | None = None
    ) -> list[tuple[int, Tag]]:
        """Remove the requests whose deadline has passed, and return (request id, caller's tag) for each.

        The optional callback `hoped_until(tag)` can extend a request's deadline by returning a future time.
        """
        expired = []
        deadlines = self._deadlines
        while deadlines and deadlines[0][0] <= now:
            deadline, request_id = heapq.heappop(deadlines)
            waiting = self._pending.get(request_id)
            if waiting is None:
                continue
            # A request that was expired early by `hasten` cannot be extended.
            until = hoped_until(waiting[1]) if hoped_until is not None and deadline > -inf else -inf
            if until > now:
                self._pending[request_id] = (until, waiting[1])
                heapq.heappush(deadlines, (until, request_id))
            else:
                self._end(request_id, "deadline")
                expired.append((request_id, waiting[1]))
        return expired

    def hasten(self, is_meant: Callable[[Tag], bool]) -> None:
        """Make the requests selected by `is_meant(tag)` time out now, e.g. because their peer is dead."""
        for request_id, (_, tag) in self._pending.items():
            if is_meant(tag):
                self._pending[request_id] = (-inf, tag)
        self._deadlines = [(deadline, request_id) for request_id, (deadline, _) in self._pending.items()]
        heapq.heapify(self._deadlines)

    def wake_at(self) -> float | None:
        """Return the earliest deadline of a pending request, or None if there is none."""
        deadlines, pending = self._deadlines, self._pending
        while deadlines and deadlines[0][1] not in pending:
            heapq.heappop(deadlines)
        return deadlines[0][0] if deadlines else None

    def _end(self, request_id: int, event: str) -> tuple[float, Tag] | None:
        if request_id not in self._pending:
            return None
        self._recent.append((TRANSITIONS[AWAITED, event], request_id))
        return self._pending.pop(request_id)

    def _history(self) -> list[str]:
        return [f"{event} {request_id}" for event, request_id in self._recent]

    def check(self) -> None:
        """Assert that every pending request has a deadline and that the size limits hold."""
        assert len(self._pending) <= self._pending_max
        assert len(self._deadlines) <= 2 * self._pending_max + _STALE_MAX
        assert set(self._pending) <= {request_id for _, request_id in self._deadlines}


class Replier(InRealm, Generic[Peer]):
    """The server side of request/reply for one ROUTER socket. It remembers requests to be answered later.

    Args:
        realm: The 16-byte service id sent in every reply. All zeros accepts requests for any service.
        owed_max, owed_max_peer: Maximum number of deferred requests, in total and per peer. At the limit
            `defer` raises RemoteError, and the caller should reply with an error immediately.
    """

    def __init__(self, realm: bytes = NO_REALM, owed_max: int = 65_536, owed_max_peer: int = 4_096) -> None:
        self.realm = realm
        self.counters: Counter[str] = Counter()
        self._owed_max = owed_max
        self._owed_max_peer = owed_max_peer
        self._deferred: dict[int, tuple[Peer, bytes]] = {}
        self._count_by_peer: Counter[Peer] = Counter()
        self._next_token = 1
        self._history: deque[str] = deque(maxlen=_HISTORY)

    def __len__(self) -> int:
        return len(self._deferred)

    def receive(self, frame: bytes) -> memoryview:
        """Return the body of a request. Raise RemoteError if the frame is malformed or of another version."""
        if len(frame) < HEADER_BYTES or frame[:4] != _REQUEST_PREFIX:
            self.counters["malformed"] += 1
            raise RemoteError(f"not a request frame: header is {frame[:HEADER_BYTES].hex()}", self._history)
        return memoryview(frame)[HEADER_BYTES:]

    def realm_matches(self, frame: bytes) -> bool:
        """Return True if the request carries this service's id (realm), or either id is all zeros."""
        realm = frame[12:HEADER_BYTES]
        return realm == self._realm or NO_REALM in (realm, self._realm)

    def reply(self, request: bytes, body: bytes) -> bytes:
        """Return the reply frame for a request that is answered immediately."""
        return _REPLY_PREFIX + request[4:12] + self._realm + body

    def defer(self, peer: Peer, request: bytes) -> int:
        """Save a request to answer later, and return its handle. Raise RemoteError if too many are saved."""
        if len(self._deferred) >= self._owed_max or self._count_by_peer[peer] >= self._owed_max_peer:
            self.counters["over-bound"] += 1
            raise RemoteError("too many requests await an answer", self._history)
        token = self._next_token
        self._next_token += 1
        self._deferred[token] = (peer, request[4:12])
        self._count_by_peer[peer] += 1
        self._history.append(f"deferred {token}")
        return token

    def resolve(self, token: int, body: bytes) -> tuple[Peer, bytes]:
        """Return (peer, reply frame) for a request saved by `defer`. Raise LocalError if it is unknown."""
        deferred = self._deferred.pop(token, None)
        if deferred is None:
            raise LocalError(f"deferred request {token} is unknown or already answered", self._history)
        peer, request_id = deferred
        self._count_by_peer[peer] -= 1
        if not self._count_by_peer[peer]:
            del self._count_by_peer[peer]
        self._history.append(f"resolved {token}")
        return peer, _REPLY_PREFIX + request_id + self._realm + body

    def check(self) -> None:
        """Assert that the per-peer counts match the deferred requests and that the total limit holds."""
        assert len(self._deferred) <= self._owed_max
        by_peer: Counter[Any] = Counter(peer for peer, _ in self._deferred.values())
        assert by_peer == +self._count_by_peer


def request_id_of(frame: bytes) -> int | None:
    """Return the request id in a frame, or None if the frame is too short or has the wrong signature.

    The id's offset is the same in all versions, so even an unreadable request can get an error reply.
    """
    if len(frame) < 12 or frame[0] != SIGNATURE:
        return None
    return int.from_bytes(frame[4:12], "big")
