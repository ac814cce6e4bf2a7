"""Turns the messages that a client sends and receives into the steps of a readable trace.

Replies, peers, bytes in flight and retry reasons are all inferred from the messages alone. A trace therefore
shows the actual network traffic, not an operation's own account of it. This module performs no I/O.
"""

from collections import Counter, deque
from collections.abc import Hashable, Iterable
from typing import Any, Final

import msgspec
from msgspec import Struct

from dws.errors import TryAgain
from dws.protocol import messages
from dws.protocol.addresses import split_list
from dws.protocol.messages import NO_ROOM
from patterns.request_reply import HEADER_BYTES

SENT, NOT_SENT = "sent", "not sent"
REPLY, UNREADABLE, LATE, EXPIRED = "reply", "unreadable", "late", "expired"
JOB: Final = "job"

BALANCER: Final = "balancer"
#: Maximum entries in each table of expired requests, failed items and received items. The oldest are evicted.
_REMEMBERED_MAX: Final = 10_000

#: Request types that a long operation sends in large numbers.
_BULK_TYPES: Final = (messages.Read, messages.Stage, messages.Fetch)
#: Request types whose reply carries the requested item, so a repeat means that the reply was unusable.
_DATA_TYPES: Final = (messages.Locate, messages.Reserve, messages.Fetch, messages.Read, messages.Digests)
#: Retry reasons for the request types that can be repeated even though the reply was correct.
_RETRY_REASONS: Final[dict[Any, str]] = {
    messages.Locate: "no replica could serve the file, so all names are looked up again",
    messages.Reserve: "the upload needs other servers",
}

_decode_request = msgspec.msgpack.Decoder(messages.ClientRequest | messages.PageRequest).decode


class TraceStep(Struct):
    """One row of a trace: a message or a timeout.

    Attributes:
        request: The request's number, starting at 1, or 0 if this client did not send the request.
        content: The decoded message, or None if it cannot be decoded.
        took_s: The time since the request was sent, or None for the request itself.
        outstanding_bytes: The transfer's bytes in flight, or None if the step is not about a chunk.
        is_routine: True for one of many similar steps, which a shortened trace may omit.
    """

    kind: str
    at_s: float
    request: int
    id: int
    peer: str
    endpoint: str
    message: str
    content: Any
    control_bytes: int
    data_bytes: int
    took_s: float | None = None
    outstanding_bytes: int | None = None
    note: str = ""
    is_new_peer: bool = False
    is_routine: bool = False


class RequestStats(Struct):
    """Statistics for all requests of one type to one peer. `*_at_s` times are relative to the trace's start.
    """

    message: str
    peer: str
    requests: int = 0
    replies: int = 0
    expired: int = 0
    sent_bytes: int = 0
    received_bytes: int = 0
    shortest_s: float = 0.0
    longest_s: float = 0.0
    total_s: float = 0.0
    first_at_s: float = 0.0
    last_at_s: float = 0.0

    @property
    def mean_s(self) -> float:
        return self.total_s / self.replies if self.replies else 0.0


class _Request(Struct):
    step: TraceStep
    sent_at: float
    patience_s: float
    depth: int
    chunk_bytes: int | None
    leg: RequestStats


class Trace:
    """Converts each message or timeout of one client into a row of `dws trace`, and keeps totals.

    Events must be passed in order. `began` is the operation's start time. `balancer` is a comma-separated
    list of balancer endpoints.
    """

    def __init__(self, began: float, balancer: str) -> None:
        self.legs: dict[tuple[str, str], RequestStats] = {}
        self.counters: Counter[str] = Counter()
        self.names: dict[int, str] = {}
        """Maps server numbers to the names that the balancer has reported so far."""
        self.deepest = 0
        """The length of the longest chain of requests in which each waited for the previous reply."""
        self.peak_bytes = 0
        """The highest number of bytes in flight at any time."""
        self.began = began
        self._peers = dict.fromkeys(split_list(balancer), BALANCER)
        self._known_endpoints: set[str] = set()
        self._outstanding_bytes = 0
        self._depth = 0
        self._pending: dict[int, _Request] = {}
        self._expired: dict[int, _Request] = {}
        self._requests = 0
        self._numbers: dict[int, int] = {}
        """Maps the ids of recent requests to their numbers in the trace. The ids may have gaps."""
        # Failed items map to (peer, reason). Received items map to their peer: if one is requested again, the
        # peer's data was bad.
        self._failed: dict[Hashable, tuple[str, str]] = {}
        self._received: dict[Hashable, str] = {}
        # The peer of each item in flight, and each peer's latest failure. Together they explain why an item
        # is requested elsewhere before its reply has arrived.
        self._in_flight: dict[Hashable, str] = {}
        self._last_failure: dict[str, str] = {}
        self._last_note = ""

    def sent(
        self, now: float, request_id: int, endpoint: str, body: bytes, data_bytes: int, patience_s: float,
        *, is_on_the_way: bool = True,
    ) -> TraceStep:  # fmt: skip
        """Add a request to the trace. `is_on_the_way` is False if a full queue kept it from being sent."""
        content = _decoded(_decode_request, body)
        peer = self._peers.get(endpoint, endpoint)
        self._requests += 1
        _remember(self._numbers, {request_id: self._requests})
        step = self._step(SENT if is_on_the_way else NOT_SENT, now, request_id, endpoint, content)
        step.control_bytes, step.data_bytes = HEADER_BYTES + len(body), data_bytes
        step.note = self._retry_note(content, peer)
        if type(content) is messages.Doubt:
            self._last_failure[peer] = f"{_peer_text(peer)} sent corrupt data"
        if type(content) in _DATA_TYPES:
            _remember(self._in_flight, dict.fromkeys(_subjects(content), peer))
        step.is_new_peer = endpoint not in self._known_endpoints
        self._known_endpoints.add(endpoint)
        chunk_bytes = content.length if type(content) is messages.Read else None
        chunk_bytes = data_bytes if type(content) is messages.Stage else chunk_bytes
        step.is_routine = is_on_the_way and self._is_repetitive(step)
        leg = self._leg(step)
        leg.requests += 1
        leg.sent_bytes += step.control_bytes + data_bytes
        leg.last_at_s = step.at_s
        self._pending[request_id] = _Request(step, now, patience_s, self._depth + 1, chunk_bytes, leg)
        self.deepest = max(self.deepest, self._depth + 1)
        self._track_in_flight(step, chunk_bytes, 1)
        return step

    def received(self, now: float, request_id: int, body: Any, data_bytes: int) -> TraceStep:
        """Return the `dws trace` row for the reply to a pending request, and update the trace's totals."""
        content = _decoded(messages.decode_reply, body)
        request = self._end(request_id)
        step = self._follow_up(request, UNREADABLE if content is None else REPLY, now, content)
        step.control_bytes, step.data_bytes = HEADER_BYTES + len(body), data_bytes
        self._track_in_flight(step, request.chunk_bytes, -1)
        self._learn(content)
        failed = self._failures(request.step.content, content, step.peer)
        sent = request.step
        _remember(self._failed, failed)
        self._last_failure |= dict(failed.values())
        if type(sent.content) in _DATA_TYPES:
            received = [subject for subject in _subjects(sent.content) if subject not in failed]
            _remember(self._received, dict.fromkeys(received, step.peer))
        step.is_routine = sent.is_routine and bool(sent.note) if failed else type(sent.content) in _BULK_TYPES
        self._add_reply(request.leg, step)
        self.counters["errors"] += type(content) is messages.Error
        self._depth = request.depth
        return step

    def expired(self, now: float, request_id: int) -> TraceStep:
        """Return the `dws trace` row for a request that timed out, and update the trace's totals."""
        request = self._end(request_id)
        step = self._follow_up(request, EXPIRED, now, request.step.content)
        self._track_in_flight(step, request.chunk_bytes, -1)
        # A request expires before its timeout if the leader changes.
        waited_s = min(request.patience_s, now - request.sent_at)
        why = f"{_peer_text(step.peer)} did not reply in {waited_s:.3g} s"
        _remember(self._failed, dict.fromkeys(_subjects(request.step.content), (step.peer, why)))
        _remember(self._expired, {request_id: request})
        self._last_failure[step.peer] = why
        step.is_routine = request.step.is_routine and bool(request.step.note)
        request.leg.expired += 1
        request.leg.last_at_s = step.at_s
        self.counters[EXPIRED] += 1
        self._depth = request.depth
        return step

    def late(self, now: float, request_id: int, endpoint: str, body: Any) -> TraceStep:
        """Add a late reply to the trace: one that the client dropped because it was no longer waiting."""
        content = _decoded(messages.decode_reply, body)
        request = self._expired.get(request_id)
        if request is None:
            step = self._step(LATE, now, request_id, endpoint, content)
        else:
            step = self._follow_up(request, LATE, now, content)
        step.control_bytes = HEADER_BYTES + len(body)
        self.counters[LATE] += 1
        return step

    def new_jobs(self, reply: TraceStep) -> list[TraceStep]:
        """Return a row for each backup job that a reply is the first to report. No client sees a job."""
        jobs = reply.content.jobs[self.counters[JOB] :] if type(reply.content) is messages.Outcome else []
        self.counters[JOB] += len(jobs)
        return [TraceStep(JOB, reply.at_s, 0, 0, to, "", "copy", {"source": it}, 0, 0) for it, to in jobs]

    def unanswered(self) -> list[TraceStep]:
        """Return the trace rows of the requests that have neither got a reply nor timed out."""
        return [request.step for request in self._pending.values()]

    def total(self, field: str) -> int:
        """Return the sum of one `RequestStats` field over all request types and peers."""
        return sum(getattr(leg, field) for leg in self.legs.values())

    def check(self) -> None:
        """Assert that the bytes in flight match the pending requests, and that all counters are consistent.
        """
        waiting = [request.chunk_bytes or 0 for request in self._pending.values()]
        assert self._outstanding_bytes == sum(waiting) <= self.peak_bytes
        assert self.total("requests") == self.total("replies") + self.total(EXPIRED) + len(waiting)
        assert self.total(EXPIRED) == self.counters[EXPIRED]
        assert max(len(self._expired), len(self._failed), len(self._received)) <= _REMEMBERED_MAX

    def _end(self, request_id: int) -> _Request:
        request = self._pending.pop(request_id)
        for subject in _subjects(request.step.content):
            if self._in_flight.get(subject) == request.step.peer:
                del self._in_flight[subject]
        return request

    def _step(self, kind: str, now: float, request_id: int, endpoint: str, content: Any) -> TraceStep:
        # A peer can send any id, so ids outside the range that this client used get the number 0.
        number = self._numbers.get(request_id, 0)
        peer = self._peers.get(endpoint, endpoint)
        tag = _tag(content)
        return TraceStep(kind, now - self.began, number, request_id, peer, endpoint, tag, content, 0, 0)

    def _follow_up(self, request: _Request, kind: str, now: float, content: Any) -> TraceStep:
        """Create the trace row for the reply to, or the timeout of, an earlier request."""
        step = self._step(kind, now, request.step.id, request.step.endpoint, content)
        step.request, step.took_s = request.step.request, now - request.sent_at
        return step

    def _leg(self, step: TraceStep) -> RequestStats:
        leg = self.legs.get((step.message, step.endpoint))
        if leg is None:
            leg = self.legs[step.message, step.endpoint] = RequestStats(step.message, step.peer)
            leg.first_at_s = step.at_s
        return leg

    def _add_reply(self, leg: RequestStats, step: TraceStep) -> None:
        took_s = step.took_s or 0.0
        leg.shortest_s = min(leg.shortest_s, took_s) if leg.replies else took_s
        leg.longest_s = max(leg.longest_s, took_s)
        leg.total_s += took_s
        leg.replies += 1
        leg.received_bytes += step.control_bytes + step.data_bytes
        leg.last_at_s = step.at_s

    def _track_in_flight(self, step: TraceStep, chunk_bytes: int | None, sign: int) -> None:
        if chunk_bytes is not None:
            self._outstanding_bytes += sign * chunk_bytes
            self.peak_bytes = max(self.peak_bytes, self._outstanding_bytes)
            step.outstanding_bytes = self._outstanding_bytes

    def _learn(self, content: Any) -> None:
        """Remember the server names and the leader's address in a reply, to label later trace rows."""
        if type(content) is messages.Error and content.leader:
            self._peers[content.leader] = BALANCER
        servers: Iterable[messages.ServerRef] = ()
        if type(content) is messages.Located:
            servers = content.servers or ()
        elif type(content) is messages.Reserved and content.primary is not None:
            servers = (content.primary, *content.backups)
        for server in servers:
            self.names[server.number] = server.name
            self._peers[server.endpoint] = server.name

    def _failures(self, sent: Any, content: Any, peer: str) -> dict[Hashable, tuple[str, str]]:
        """Return the pages or chunks that a reply failed to deliver, each with the peer and the reason."""
        subjects = _subjects(sent)
        if content is None:
            return dict.fromkeys(subjects, (peer, f"the reply from {_peer_text(peer)} cannot be decoded"))
        if type(content) is messages.Error:
            wait = f" in {content.retry_s:g} s" if content.code == TryAgain.code and content.retry_s else ""
            return dict.fromkeys(subjects, (peer, f"{_peer_text(peer)} replied {content.code}{wait}"))
        if type(content) is messages.Fetched:
            pairs = zip(subjects, content.sizes, strict=False)
            return {subject: (peer, _fetch_failure(peer, size)) for subject, size in pairs if size < 0}
        if type(content) is messages.Located and content.later:
            return dict.fromkeys(subjects, (peer, "no server with a replica was ready"))
        if type(content) is messages.Staged and type(sent) is messages.Stage and sent.parts:
            last = sent.parts[-1]
            if content.have < last.offset + last.length:
                return dict.fromkeys(subjects, (peer, f"{peer} has not received all earlier bytes"))
        return {}

    def _retry_note(self, content: Any, peer: str) -> str:
        """Return a note that explains why a request is a retry, or "" if it is not one."""
        for subject in _subjects(content):
            if subject in self._failed:
                other, why = self._failed.pop(subject)
            elif subject in self._received:
                other = self._received.pop(subject)
                why = _RETRY_REASONS.get(type(content), f"{_peer_text(other)} sent corrupt data")
            elif self._in_flight.get(subject, peer) != peer:
                other = self._in_flight[subject]
                why = self._last_failure.get(other, f"gave up on {_peer_text(other)}")
            else:
                continue
            is_moved = other not in (peer, BALANCER)
            self.counters["moved" if is_moved else "repeated"] += 1
            return f"failover to {peer}: {why}" if is_moved else f"retry: {why}"
        return ""

    def _is_repetitive(self, step: TraceStep) -> bool:
        """Return True if shortened `dws trace` output may omit this request: bulk data, or a repeated retry.
        """
        before, self._last_note = self._last_note, step.note
        return step.note == before if step.note else type(step.content) in _BULK_TYPES


def _decoded(decode: Any, body: Any) -> Any:
    try:
        return decode(body)
    except messages.MalformedMessage:
        return None


def _tag(content: Any) -> str:
    return "?" if content is None else str(content.__struct_config__.tag)


def _remember(table: dict[Any, Any], more: dict[Any, Any]) -> None:
    """Add entries to a dict, and evict its oldest entries if it exceeds the size limit."""
    table |= more
    while len(table) > _REMEMBERED_MAX:
        del table[next(iter(table))]


def _peer_text(peer: str) -> str:
    return f"the {peer}" if peer == BALANCER else peer


def _fetch_failure(peer: str, size: int) -> str:
    return f"it did not fit in {peer}'s reply" if size == NO_ROOM else f"{peer} does not have the file"


def _subjects(content: Any) -> list[Hashable]:
    """Return a key for each page or chunk in a request. A later request with the same key is a retry."""
    match content:
        case messages.Fetch():
            return [("page", name, version) for name, version in content.pages]
        case messages.Read():
            return [("chunk", content.name, content.version, content.offset)]
        case messages.Digests():
            return [("digests", content.name, content.version)]
        case messages.Stage():
            return [("part", content.batch, part.page, part.offset) for part in content.parts]
        case messages.Reserve() | messages.Commit() | messages.Await():
            return [(_tag(content), content.batch)]
        case messages.Locate():
            return [("locate", *content.names)]
        case messages.Ping():
            return [("ping",)]
    return []


HEAD: Final = 12  # routine steps shown at the start, and after each notable step
TAIL: Final = 6  # routine steps shown before each notable step, and at the end
SHOWN_MAX: Final = 500  # after this many rows, only the end of the trace is shown


class Elided(Struct):
    """A placeholder for omitted trace steps: their count, their data bytes, and the time of the last one."""

    steps: int = 0
    data_bytes: int = 0
    at_s: float = 0.0


class Elision:
    """A filter that shortens a trace by replacing the middle of each run of similar rows with a placeholder.

    The first `head` and last `tail` rows of each run are kept, and so is every row that is not marked as
    routine. After `shown_max` rows, only the last `tail` rows of the trace are shown, so the output is
    limited.
    """

    def __init__(self, head: int = HEAD, tail: int = TAIL, shown_max: int = SHOWN_MAX) -> None:
        self._head = head
        self._tail = tail
        self._left = shown_max
        self._head_left = head
        self._held: deque[TraceStep] = deque()
        self._elided = Elided()

    def take(self, step: TraceStep) -> list[TraceStep | Elided]:
        """Take the next row of `dws trace` output, and return the rows to print now. Repetitive rows, and
        rows past the output limit, are held back because a placeholder may replace them."""
        if self._left <= 0 or (step.is_routine and not self._head_left):
            return self._hold(step)
        if step.is_routine:
            self._head_left -= 1
            self._left -= 1
            return [step]
        shown = [*self.rest(), step]
        self._left -= len(shown)
        self._head_left = self._head
        return shown

    def rest(self) -> list[TraceStep | Elided]:
        """Flush and return the buffered rows. Call this at the end of the trace."""
        shown: list[TraceStep | Elided] = [self._elided] if self._elided.steps else []
        shown += self._held
        self._held.clear()
        self._elided = Elided()
        return shown

    def _hold(self, step: TraceStep) -> list[TraceStep | Elided]:
        self._held.append(step)
        if len(self._held) > self._tail:
            left_out = self._held.popleft()
            self._elided.steps += 1
            self._elided.data_bytes += left_out.data_bytes
            self._elided.at_s = left_out.at_s
        return []
