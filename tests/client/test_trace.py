"""A trace of real operations: what it says of each message, why a thing is asked for again, and its sums.

`Watched` plays the reads of download_by_hand.py and tells a Trace what crosses the wire, as the
client's shell does. The sums are checked after every event.
"""

from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule
from msgspec import Struct

from dws.client.download import ReadPages
from dws.client.operation import Directory, Operation, Send
from dws.client.page_stream import StreamPage
from dws.client.trace import (
    BALANCER,
    EXPIRED,
    LATE,
    NOT_SENT,
    REPLY,
    SENT,
    UNREADABLE,
    Elided,
    Elision,
    Trace,
    TraceStep,
)
from dws.protocol.limits import MIB
from dws.protocol.messages import (
    Await,
    Doubt,
    Error,
    Later,
    Located,
    Outcome,
    Ping,
    Pong,
    Read,
    ReadData,
    Reserve,
    Reserved,
    ServerRef,
    Stage,
    Staged,
    StagePart,
    Unstage,
    encode,
)
from patterns.request_reply import HEADER_BYTES
from tests.client.download_by_hand import LARGE, Hand, Library

BALANCER_AT = "tcp://balancer:5600"
FIRST_ID = 700


class Watched(Hand):
    """A Hand whose messages a Trace sees."""

    def __init__(self, make: Callable[[Directory, float], Operation], library: Library) -> None:
        self.trace = Trace(100.0, BALANCER_AT)
        self.steps: list[TraceStep] = []
        self.ids: dict[int, int] = {}
        self._answer = library.answer
        library.answer = self.answer  # type: ignore[method-assign]
        super().__init__(make, library)

    def keep(self, sends: list[Send]) -> None:
        for send in sends:
            request_id = self.ids[id(send)] = FIRST_ID + len(self.ids)
            endpoint = f"tcp://web-{send.server}:1" if send.server else BALANCER_AT
            body = encode(send.message)
            self.seen(self.trace.sent(self.now, request_id, endpoint, body, 0, send.timeout_s))
        super().keep(sends)

    def answer(self, send: Send) -> tuple[Any, bytes] | None:
        answer = (Pong("", 0, 5), b"") if isinstance(send.message, Doubt) else self._answer(send)
        request_id = self.ids[id(send)]
        if answer is None:
            self.seen(self.trace.expired(max(self.now, self.give_up_at[id(send)]), request_id))
        else:
            self.seen(self.trace.received(self.now, request_id, encode(answer[0]), len(answer[1])))
        return answer

    def seen(self, step: TraceStep) -> None:
        self.trace.check()
        self.steps.append(step)

    def rows(self) -> list[tuple[str, str, str, str]]:
        return [(step.kind, step.peer, step.message, step.note) for step in self.steps]

    def notes(self) -> set[str]:
        return {step.note for step in self.steps if step.note}


def stream(library: Library, name: str = "/a") -> Watched:
    return Watched(lambda directory, now: StreamPage(directory, now, 10.0, name), library)


def read(library: Library, *names: str) -> Watched:
    return Watched(lambda directory, now: ReadPages(directory, now + 10.0, list(names)), library)


def silenced_after(hand: Watched, answers: int, server: int) -> None:
    """After so many more answers, this server says nothing any more."""
    left = iter(range(answers))

    def order(sends: list[Send]) -> Send:
        if next(left, None) is None:
            hand.library.silent.add(server)
        return sends.pop(0)

    hand.order = order


# -- what is seen --------------------------------------------------------------------------


def test_trace_of_a_small_page_shows_two_round_trips() -> None:
    hand = stream(Library(a=(b"x" * 5000, [2, 1])))
    hand.run()
    assert hand.rows() == [
        (SENT, BALANCER, "locate", ""),
        (REPLY, BALANCER, "located", ""),
        (SENT, "web-2", "read", ""),
        (REPLY, "web-2", "data", ""),
    ]
    assert [step.request for step in hand.steps] == [1, 1, 2, 2]
    assert [step.id for step in hand.steps] == [700, 700, 701, 701]
    assert [step.is_new_peer for step in hand.steps] == [True, False, True, False]
    assert [step.outstanding_bytes for step in hand.steps] == [None, None, 5000, 0]
    assert hand.steps[3].data_bytes == 5000
    assert hand.steps[2].control_bytes == HEADER_BYTES + len(encode(Read("/a", 1, 0, 5000)))
    assert hand.trace.deepest == 2
    assert hand.trace.names == {1: "web-1", 2: "web-2", 3: "web-3"}
    assert not hand.trace.counters["errors"] and not hand.trace.unanswered()


def test_trace_of_small_pages_shows_one_parallel_fetch_per_server() -> None:
    hand = read(Library(a=(b"x", [1]), b=(b"yy", [2]), c=(b"z", [1])), "/a", "/b", "/c")
    hand.run()
    legs = {(leg.peer, leg.message): leg.requests for leg in hand.trace.legs.values()}
    assert legs == {(BALANCER, "locate"): 1, ("web-1", "fetch"): 1, ("web-2", "fetch"): 1}
    assert (hand.trace.total("requests"), hand.trace.deepest) == (3, 2)


def test_trace_of_a_large_page_shows_reads_within_the_flow_control_window() -> None:
    hand = stream(Library(a=(LARGE, [1, 2])))
    hand.run()
    reads = [step for step in hand.steps if step.message in ("read", "data")]
    assert all(step.is_routine for step in reads)
    assert [step.outstanding_bytes for step in reads[:9]] == [n * MIB for n in (1, 2, 3, 4, 5, 6, 7, 8, 7)]
    assert hand.trace.peak_bytes == 8 * MIB and reads[-1].outstanding_bytes == 0
    assert sum(step.data_bytes for step in reads) == len(LARGE)
    # Lookup, digests and eight chunks at once, then four that each waited for one of those.
    assert hand.trace.deepest == 3
    assert not hand.notes()


def test_trace_of_a_missing_page_shows_only_the_lookup() -> None:
    hand = stream(Library(), "/none")
    hand.run()
    assert hand.rows() == [(SENT, BALANCER, "locate", ""), (REPLY, BALANCER, "located", "")]
    assert isinstance(hand.steps[1].content, Located) and hand.steps[1].content.pages == [None]


# -- why again ---------------------------------------------------------------------------------


def test_trace_shows_failover_of_only_the_reads_that_timed_out() -> None:
    hand = stream(Library(a=(LARGE, [1, 2])))
    silenced_after(hand, 5, 1)  # lookup, digests, three chunks
    hand.run()
    assert hand.notes() == {"failover to web-2: web-1 did not reply in 1 s"}
    expired = [step for step in hand.steps if step.kind == EXPIRED]
    again = [step for step in hand.steps if step.note]
    assert [step.content for step in expired] == [step.content for step in again]
    assert all(not step.is_routine for step in expired) and {step.peer for step in again} == {"web-2"}
    assert all(step.took_s == 1.0 for step in expired)
    assert hand.trace.counters["moved"] == hand.trace.counters[EXPIRED] == len(expired) == 8


def test_trace_shows_failover_from_a_server_that_sends_corrupt_data() -> None:
    library = Library(a=(LARGE, [1, 2]))
    hand = stream(library)
    hand.step()
    hand.step()
    library.lying.add(1)
    hand.run()
    assert hand.notes() == {"failover to web-2: web-1 sent corrupt data"}
    assert {step.peer for step in hand.steps if step.message == "doubt"} == {"web-1"}
    assert hand.trace.counters["moved"] == 8


def test_trace_shows_failover_from_a_server_that_lacks_the_page() -> None:
    hand = read(Library(a=(b"x", [1, 2]), b=(b"y", [1, 2])), "/a", "/b")
    hand.library.empty.add(1)
    hand.run()
    assert hand.notes() == {"failover to web-2: web-1 does not have the file"}
    hand = stream(Library(a=(b"x", [1, 2])))
    hand.library.empty.add(1)
    hand.run()
    assert hand.notes() == {"failover to web-2: web-1 replied not-held"}
    assert hand.trace.counters["errors"] == 1


def test_trace_shows_a_new_lookup_if_no_replica_can_serve_the_page() -> None:
    library = Library(a=(b"x", [1]))
    library.silent.add(1)
    hand = stream(library)
    for _ in range(6):
        hand.step()
    locates = [step for step in hand.steps if step.message == "locate"]
    assert locates[1].note == "retry: no replica could serve the file, so all names are looked up again"


def test_lookup_retries_after_the_first_are_marked_as_routine() -> None:
    library = Library(a=(b"x", []))
    library.later = [Later(0, 0.1, "")]
    hand = stream(library)
    for _ in range(20):
        hand.step()
    library.pages["/a"], library.later = (1, b"x", [1]), []
    hand.run()
    locates = [step for step in hand.steps if step.message in ("locate", "located")]
    assert [step.note for step in locates[2:6:2]] == ["retry: no server with a replica was ready"] * 2
    assert [step.is_routine for step in locates[:5]] == [False] * 4 + [True]
    assert all(step.is_routine for step in locates[4:-1]) and not locates[-1].is_routine


def test_trace_shows_a_retry_after_a_balancer_timeout() -> None:
    trace = Trace(0.0, BALANCER_AT)
    first = trace.sent(0.5, 1, BALANCER_AT, encode(Ping()), 0, 1.0)
    silence = trace.expired(1.5, 1)
    second = trace.sent(1.5, 2, BALANCER_AT, encode(Ping()), 0, 1.0)
    assert (first.note, second.note) == ("", "retry: the balancer did not reply in 1 s")
    assert (silence.at_s, silence.took_s, trace.deepest) == (1.5, 1.0, 2)
    assert [step.request for step in trace.unanswered()] == [2]


REFUSED = Error("try-again", "busy", 0.05)


@pytest.mark.parametrize(
    ("answer", "note"),
    [
        (REFUSED, "retry: web-3 replied try-again in 0.05 s"),
        (Error("not-held", "what?"), "retry: web-3 replied not-held"),
        (Staged(0, 3), "retry: web-3 has not received all earlier bytes"),
        (Staged(0, 10), ""),
    ],
)
def test_trace_gives_the_reason_for_resending_an_upload_part(answer: Any, note: str) -> None:
    trace = Trace(0.0, BALANCER_AT)
    batch, server = bytes(16), ServerRef(3, "web-3", "tcp://w3:1", 9)
    pages = encode(Reserve(batch, 1, [], 0, 1.0))
    trace.sent(0.0, 1, BALANCER_AT, pages, 0, 1.0)
    trace.received(0.1, 1, encode(Reserved(1, 5, server, [], 1.0, 2)), 0)
    stage = encode(Stage(batch, 5, 9, [StagePart(0, 0, 10)]))
    step = trace.sent(0.2, 2, "tcp://w3:1", stage, 10, 5.0)
    assert (step.peer, step.outstanding_bytes, step.data_bytes) == ("web-3", 10, 10)
    assert trace.received(0.3, 2, encode(answer), 0).outstanding_bytes == 0
    assert trace.sent(0.4, 3, "tcp://w3:1", stage, 10, 5.0).note == note
    trace.check()


def test_repeated_await_is_not_counted_as_a_retry() -> None:
    trace = Trace(0.0, BALANCER_AT)
    for request_id in (1, 2):
        step = trace.sent(0.0, request_id, BALANCER_AT, encode(Await(bytes(16), 0, 1.0)), 0, 2.0)
        trace.received(1.0, request_id, encode(Outcome("open", 5, 0, 2)), 0)
    assert step.note == "" and not trace.counters["repeated"]


# -- what goes wrong on the wire -----------------------------------------------------------------------


def test_late_reply_is_reported_with_the_number_of_its_request() -> None:
    trace = Trace(0.0, BALANCER_AT)
    trace.sent(0.0, 7, BALANCER_AT, encode(Ping()), 0, 1.0)
    trace.sent(0.0, 8, BALANCER_AT, encode(Ping()), 0, 1.0)
    trace.expired(1.0, 8)
    late = trace.late(1.25, 8, BALANCER_AT, encode(Pong("", 0, 3)))
    assert (late.kind, late.request, late.took_s, late.message) == (LATE, 2, 1.25, "pong")
    foreign = trace.late(1.5, 1 << 60, BALANCER_AT, b"\xc1")
    assert (foreign.request, foreign.content, foreign.message) == (0, None, "?")
    assert trace.counters[LATE] == 2
    trace.check()


def test_trace_reports_a_reply_that_cannot_be_decoded() -> None:
    trace = Trace(0.0, BALANCER_AT)
    trace.sent(0.0, 1, BALANCER_AT, encode(Ping()), 0, 1.0)
    step = trace.received(0.1, 1, b"\x93nonsense", 0)
    assert (step.kind, step.content) == (UNREADABLE, None)
    again = trace.sent(0.2, 2, BALANCER_AT, encode(Ping()), 0, 1.0)
    assert again.note == "retry: the reply from the balancer cannot be decoded"


def test_request_dropped_by_a_full_queue_is_marked_as_not_sent() -> None:
    trace = Trace(0.0, BALANCER_AT)
    read_it = encode(Read("/a", 1, 0, 10))
    step = trace.sent(0.0, 1, "tcp://w:1", read_it, 0, 1.0, is_on_the_way=False)
    assert (step.kind, step.is_routine, step.peer) == (NOT_SENT, False, "tcp://w:1")


# -- any order ---------------------------------------------------------------------------------------


class AnyOrder(RuleBasedStateMachine):
    """Whatever is sent, answered, silent or late: the sums are those of a list of all there was."""

    def __init__(self) -> None:
        super().__init__()
        self.trace = Trace(0.0, BALANCER_AT)
        self.now = 0.0
        self.waiting: dict[int, int] = {}
        self.ended: list[int] = []
        self.sent_bytes = 0
        self.next_id = 1

    @rule(chunk=st.integers(0, 5), server=st.integers(1, 3), passed=st.floats(0, 2))
    def ask(self, chunk: int, server: int, passed: float) -> None:
        self.now += passed
        body = encode(Read("/a", 1, chunk * MIB, chunk))
        self.trace.sent(self.now, self.next_id, f"tcp://w{server}:1", body, 0, 1.0)
        self.sent_bytes += HEADER_BYTES + len(body)
        self.waiting[self.next_id] = chunk
        self.next_id += 1

    @rule()
    def leave(self) -> None:
        body = encode(Unstage(bytes(16)))
        self.trace.sent(self.now, self.next_id, BALANCER_AT, body, 0, 1.0)
        self.sent_bytes += HEADER_BYTES + len(body)
        self.waiting[self.next_id] = 0
        self.next_id += 1

    @precondition(lambda self: self.waiting)
    @rule(data=st.data(), reply=st.sampled_from([ReadData(0, 5), REFUSED, Pong("", 0, 1)]))
    def answer(self, data: st.DataObject, reply: Any) -> None:
        request_id = data.draw(st.sampled_from(sorted(self.waiting)))
        del self.waiting[request_id]
        self.ended.append(request_id)
        step = self.trace.received(self.now, request_id, encode(reply), 5)
        assert step.kind == REPLY and step.request == request_id

    @precondition(lambda self: self.waiting)
    @rule(data=st.data())
    def silence(self, data: st.DataObject) -> None:
        request_id = data.draw(st.sampled_from(sorted(self.waiting)))
        del self.waiting[request_id]
        self.ended.append(request_id)
        self.trace.expired(self.now, request_id)

    @precondition(lambda self: self.ended)
    @rule(data=st.data())
    def too_late(self, data: st.DataObject) -> None:
        request_id = data.draw(st.sampled_from(self.ended))
        before = self.trace.total("replies")
        assert self.trace.late(self.now, request_id, "tcp://w1:1", b"").request == request_id
        assert self.trace.total("replies") == before

    @invariant()
    def sums(self) -> None:
        self.trace.check()
        assert self.trace.total("sent_bytes") == self.sent_bytes
        assert [step.id for step in self.trace.unanswered()] == sorted(self.waiting)
        assert self.trace.total("requests") == self.next_id - 1
        assert self.trace.deepest <= self.next_id


TestAnyOrder = AnyOrder.TestCase


# -- what is left out of a long row, against a slow and obvious model: the whole row, seen from above ----


class Row(Struct):
    at_s: float
    is_routine: bool
    data_bytes: int = 1


def shown(rows: list[Row], **bounds: int) -> list[Row | Elided]:
    elision = Elision(**bounds)
    out = [step for row in rows for step in elision.take(row)]
    return out + elision.rest()


def rows(pattern: str) -> list[Row]:
    """`.` is routine, `!` is not."""
    return [Row(float(at), mark == ".") for at, mark in enumerate(pattern)]


def drawn(steps: list[Row | Elided]) -> str:
    return "".join(
        f"<{step.steps}>" if isinstance(step, Elided) else "." if step.is_routine else "!" for step in steps
    )


TABLE = [
    ("", ""),
    (".....", "....."),
    ("......", "...<1>.."),
    ("..........", "...<5>.."),
    ("!!!!!!!!!!", "!!!!!!!!!!"),
    ("..........!..........", "...<5>..!...<5>.."),
    ("!.....!", "!.....!"),
    ("!......!", "!...<1>..!"),
]


@pytest.mark.parametrize(("pattern", "wanted"), TABLE)
def test_elision_keeps_the_head_and_tail_of_each_run_of_routine_steps(pattern: str, wanted: str) -> None:
    assert drawn(shown(rows(pattern), head=3, tail=2)) == wanted


def test_elision_limits_the_output_even_if_no_step_is_routine() -> None:
    out = shown(rows("!" * 1000), head=3, tail=2, shown_max=20)
    assert drawn(out) == "!" * 20 + "<978>" + "!!"


def test_elided_steps_are_summarized_by_count_and_bytes() -> None:
    [elided] = [step for step in shown(rows("." * 10), head=3, tail=2) if isinstance(step, Elided)]
    assert (elided.steps, elided.data_bytes, elided.at_s) == (5, 5, 7.0)


@given(st.text("..!", max_size=200), st.integers(0, 5), st.integers(0, 5), st.integers(1, 60))
def test_elision_accounts_for_every_step_and_keeps_non_routine_steps(
    pattern: str, head: int, tail: int, shown_max: int
) -> None:
    all_rows = rows(pattern)
    out = shown(all_rows, head=head, tail=tail, shown_max=shown_max)
    at = 0
    for step in out:
        if isinstance(step, Elided):
            assert step.steps > 0 and step.at_s == at + step.steps - 1
            at += step.steps
        else:
            assert step.at_s == at
            at += 1
    assert at == len(all_rows)
    kept = {step.at_s for step in out if isinstance(step, Row)}
    assert len(kept) <= shown_max + 2 * tail + 2
    if len(pattern) < shown_max:
        assert kept == {row.at_s for row in all_rows if is_kept(pattern, int(row.at_s), head, tail)}


def is_kept(pattern: str, at: int, head: int, tail: int) -> bool:
    """The model: it matters, or is among the first after, or the last before, what does, or an end."""
    since = len(pattern[:at]) - 1 - pattern[:at].rfind("!")
    until = pattern[at:].find("!") if "!" in pattern[at:] else len(pattern) - at
    return pattern[at] == "!" or since < head or until <= tail
