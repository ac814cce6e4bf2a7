"""Many callers of one client, played by hand."""

from collections import Counter
from collections.abc import Callable
from functools import partial
from math import inf
from random import Random
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dws.client.batching import caller as bounds
from dws.client.batching.caller import Caller
from dws.client.batching.coalescer import LOOKUP_WAIT_S, ROUND_S, Coalescer, can_share
from dws.client.download import Page
from dws.client.operation import Directory, Operation, Send
from dws.client.outbox import PutItem
from dws.errors import (
    BadName,
    DwsError,
    Full,
    IntegrityError,
    NeverStored,
    NotFound,
    OutcomeUnknown,
    TryAgain,
    Unavailable,
    Unreachable,
)
from dws.protocol.limits import KIB, LEVEL, MIB
from dws.protocol.messages import (
    ABSENT,
    Abort,
    Await,
    Commit,
    Committed,
    Error,
    Fetch,
    Later,
    Locate,
    Located,
    Outcome,
    Ping,
    Pong,
    Reserve,
    Reserved,
    Stat,
    Stated,
)
from tests.client.download_by_hand import Library, near
from tests.client.upload_by_hand import BACKUP, PRIMARY, VERSION, item

pytestmark = pytest.mark.usefixtures("eager_split")


class Store(Library):
    """Takes puts too. It has no room for /full, and has /same already. mute: requests that get no answer."""

    def __init__(self, **pages: tuple[bytes, list[int]]) -> None:
        super().__init__(**pages)
        self.batches: dict[bytes, list[str]] = {}
        self.decided: list[list[str]] = []
        self.mute: tuple[type, ...] = ()

    def answer(self, send: Send) -> tuple[Any, bytes] | None:
        match send.message:
            case request if isinstance(request, self.mute):
                return None
            case Ping():
                return Pong("balancer", 0, 3), b""
            case Stat(names):
                return Stated([self.pages.get(name) for name in names]), b""
            case Reserve(batch, _, pages):
                names = self.batches[batch] = [page.name for page in pages]
                skip = [index for index, name in enumerate(names) if name == "/same"]
                placed = Reserved(3, VERSION, PRIMARY, skip, 30.0, 2, [BACKUP], level=LEVEL)
                return Error(Full.code, "no room") if "/full" in names else placed, b""
            case Commit():
                return Committed(1), b""
            case Await(batch) if batch in self.batches:
                self.decided.append(self.batches.pop(batch))
                return Outcome("visible", VERSION, 2, 2), b""
            case Abort(batch) | Await(batch):
                self.batches.pop(batch, None)
                return Outcome("never", 0, 0, 2), b""
        return super().answer(send)


class Program:
    """Runs a Coalescer against a store. delay_s: of the next answer."""

    def __init__(self, store: Store, directory: Directory | None = None) -> None:
        self.store = store
        self.now = 0.0
        self.delay_s: Callable[[], float] = lambda: 0.001
        self.served: Counter[int] = Counter()
        self.directory = directory or near(Directory())
        self.gathering = Coalescer(self.directory, partial(Random(0).randbytes, 16), self.served.update)
        self.told_at: dict[Caller, float] = {}
        self.sent: list[Any] = []
        self.running: list[Operation] = []
        self._coming: list[tuple[float, Operation, Send, Any]] = []

    def told(self, caller: Caller) -> None:
        assert caller not in self.told_at
        self.told_at[caller] = self.now

    def get(self, *names: str, timeout_s: float = 10.0) -> Caller:
        return self.gathering.get(list(names), timeout_s, self.now, self.told)

    def locate(self, name: str) -> Page:
        """Look up a page as a gateway does, outside the coalescer."""
        located, _ = self.store.answer(Send(0, Locate([name], 0), None, 1.0))
        return Page(name, *located.pages[0])

    def get_located(self, page: Page) -> Caller:
        return self.gathering.get_located(page, 10.0, self.now, self.told)

    def put(self, *names: str, timeout_s: float = 10.0, copies: int = 2) -> Caller:
        items = [item(name) for name in names]
        return self.gathering.put(items, copies, 0.0, self.now + timeout_s, timeout_s, self.now, self.told)

    def leave(self, caller: Caller) -> None:
        if operation := self.gathering.leave(caller):
            operation.fail(DwsError("given up"))

    def asked(self, kind: type) -> list[Any]:
        return [message for message in self.sent if isinstance(message, kind)]

    def run(self, seconds: float = 100.0) -> None:
        until = self.now + seconds
        for _ in range(20_000):
            self.running = [each for each in self.running if not each.finished]
            self._coming.sort(key=lambda each: each[0])
            answer_at = self._coming[0][0] if self._coming else inf
            next_at = min(answer_at, self.gathering.wake_at(), *(each.wake_at() for each in self.running))
            self.now = max(self.now, min(next_at, until))
            if next_at > until:
                return
            for operation in self.gathering.due(self.now):
                self.running.append(operation)
                self._send(operation, operation.start(self.now))
            if answer_at <= self.now:
                self._bring(*self._coming.pop(0)[1:])
            for operation in self.running:
                self._send(operation, operation.tick(self.now))
        raise AssertionError("it does not come to an end")

    def _bring(self, operation: Operation, send: Send, answer: Any) -> None:
        if operation.finished:
            return
        if answer is None:
            self._send(operation, operation.unanswered(send.tag, self.now))
        else:
            self._send(operation, operation.answered(send.tag, *answer, self.now))

    def _send(self, operation: Operation, sends: list[Send]) -> None:
        for send in sends:
            self.sent.append(send.message)
            answer = self.store.answer(send)
            self._coming.append(
                (self.now + (self.delay_s() if answer else send.timeout_s), operation, send, answer)
            )


@pytest.fixture
def program() -> Program:
    return Program(Store(a=(b"A", [1]), b=(b"B", [1]), c=(b"C", [2]), d=(b"D", [2, 3])))


# -- reads -------------------------------------------------------------------------------------


def test_queued_reads_share_one_lookup_and_one_fetch_per_server(program: Program) -> None:
    callers = [program.get("/a"), program.get("/b", "/c"), program.get("/a"), program.get()]
    program.run(0.002)
    assert [each.result[0] for each in callers] == [{"/a": b"A"}, {"/b": b"B", "/c": b"C"}, {"/a": b"A"}, {}]
    assert [each.names for each in program.asked(Locate)] == [["/a", "/b", "/c"]]
    assert [len(each.pages) for each in program.asked(Fetch)] == [2, 1]
    assert program.served == {1: 2, 2: 1}


def test_reads_arriving_during_a_fast_read_share_the_next_lookup(program: Program) -> None:
    for name in ("/a", "/b", "/c"):
        program.get(name)
        program.run(0.0007)
    assert [each.names for each in program.asked(Locate)] == [["/a"], ["/b", "/c"]]


def test_third_concurrent_lookup_is_delayed_briefly(program: Program) -> None:
    program.store.mute = (Locate,)
    for name in ("/a", "/a", "/b", "/c"):
        program.get(name)
        program.run(ROUND_S)
    assert len(program.sent) == 2
    program.run(LOOKUP_WAIT_S)
    assert [each.names for each in program.sent] == [["/a"], ["/a"], ["/b", "/c"]]


def test_the_names_of_one_call_are_in_one_lookup(program: Program) -> None:
    for call in range(3):
        program.get(*(f"/{call}/{number}" for number in range(400)))
    program.run()
    assert [len(each.names) for each in program.sent] == [800, 400]


@pytest.mark.parametrize(
    ("harm", "error", "text"),
    [
        (lambda store: store.pages.pop("/c"), NotFound, "no such file: /c"),
        (lambda store: store.silent.add(2), Unavailable, "no answer from web-2 for /c"),
        (lambda store: store.empty.add(2), Unavailable, "no copy on web-2 for /c"),
        (lambda store: store.lying.add(2), IntegrityError, "wrong digest: /c from web-2"),
        (lambda store: store.later.append(Later(0, 0.0, "")), Unavailable, "/c: no live server"),
        (lambda store: store.later.append(Later(0, 0.3, "")), Unavailable, "not in sync"),
    ],
)
def test_unreadable_page_fails_only_the_call_that_requested_it(
    program: Program, harm: Any, error: type, text: str
) -> None:
    harm(program.store)
    unlucky, lucky, failing_over = program.get("/c", "/b"), program.get("/a"), program.get("/d")
    program.run()
    assert type(unlucky.error) is error and text in str(unlucky.error)
    assert lucky.result == ({"/a": b"A"}, []) and program.told_at[lucky] == 0.002
    assert failing_over.result == ({"/d": b"D"}, [])
    assert all(each.names == ["/c", "/b"] for each in program.asked(Locate)[1:])


def test_unresponsive_server_does_not_delay_other_reads(program: Program) -> None:
    program.store.silent.add(2)
    for name in ("/c", "/c", "/c", "/a"):
        last = program.get(name)
        program.run(ROUND_S)
    assert list(program.told_at) == [last]


def test_server_table_update_keeps_servers_used_by_a_running_read(program: Program) -> None:
    program.get("/c")
    program.run(0.001)
    program.directory.learn(Located(6, 10, [], []))
    assert list(program.directory.servers) == [2]


def test_each_read_has_its_own_deadline_and_can_be_cancelled(program: Program) -> None:
    program.delay_s = lambda: 0.5
    hasty, leaving, patient = program.get("/a", timeout_s=0.003), program.get("/a"), program.get("/a")
    program.run(0.1)
    program.leave(leaving)
    program.run()
    assert program.told_at == {hasty: 0.003, patient: 1.0}
    assert (type(hasty.error), patient.error) == (Unreachable, None)


def test_pages_from_different_cached_lookups_share_a_fetch(program: Program) -> None:
    program = Program(program.store, Directory(max_stale_s=5.0))
    for name in ("/a", "/b"):
        program.get(name)
        program.run(1)
    program.sent.clear()
    program.get("/a"), program.get("/b"), program.get("/c")
    program.run(0)
    assert program.sent == [Fetch([("/a", 1), ("/b", 1)]), Locate(["/c"], 9)]


def test_concurrent_stat_calls_share_one_request(program: Program) -> None:
    one, other = (program.gathering.stat(names, 1.0, 0.0, program.told) for names in (["/x", "/a"], ["/x"]))
    program.run()
    assert program.sent == [Stat(["/x", "/a"])]
    assert (one.result, other.result) == ([None, program.store.pages["/a"]], [None])


@pytest.mark.parametrize("name", ["", "/" + "x" * 5000, "/\udc80"], ids=["empty", "long", "surrogate"])
def test_invalid_page_name_is_rejected_before_being_queued(program: Program, name: str) -> None:
    with pytest.raises(BadName):
        program.get(name)
    assert program.gathering.wake_at() == inf


@given(st.integers(), st.sampled_from([0.0, 0.3]))
def test_read_result_depends_only_on_its_own_pages_under_random_faults(seed: int, max_stale_s: float) -> None:
    rng = Random(seed)
    sizes = rng.choices([0, 9, 5 * KIB, 90 * KIB, MIB + 1], [3, 9, 9, 9, 1], k=6)
    holders = [rng.sample([1, 2, 3], rng.randint(1, 3)) for _ in sizes]
    store = Store(**{str(at): (bytes([at]) * size, holders[at]) for at, size in enumerate(sizes)})
    good: set[int] = set()
    for server in (1, 2, 3):
        rng.choice([good, good, store.silent, store.lying, store.empty]).add(server)
    program = Program(store, Directory(max_stale_s))
    program.delay_s = lambda: rng.choice([0.001, 0.01, 1.5]) * rng.random()
    callers = []
    for _ in range(12):
        callers.append(program.get(*rng.sample([*store.pages, "/none"], rng.randint(1, 3)), timeout_s=15.0))
        if rng.random() < 0.3:
            program.run(rng.choice([0.0, 0.01, 1.0]))
        if rng.random() < 0.1:
            program.leave(callers.pop(rng.randrange(len(callers))))
    program.run(1000.0)
    for caller in callers:
        pages = {name: store.pages[name] for name in caller.names if name != "/none"}
        small = {name: data for name, (_, data, _) in pages.items() if len(data) <= MIB}
        if "/none" in caller.names:
            assert str(caller.error) == "no such file: /none"
        elif caller.error is None:
            assert caller.result[0] == small
            assert {page.name for page in caller.result[1]} == pages.keys() - small.keys()
        else:
            assert any(good.isdisjoint(pages[name][2]) for name in small), caller.error
            assert program.told_at[caller] >= caller.began + 15.0
    assert not program.running
    assert [program.directory.line(server).in_flight_bytes for server in (1, 2, 3)] == [0, 0, 0]


# -- reads of located pages --------------------------------------------------------------------


def test_located_pages_share_one_fetch_per_server_and_need_no_lookup(program: Program) -> None:
    callers = [program.get_located(program.locate(name)) for name in ("/a", "/b", "/c", "/a")]
    program.run()
    assert [each.result for each in callers] == [
        ({"/a": b"A"}, []), ({"/b": b"B"}, []), ({"/c": b"C"}, []), ({"/a": b"A"}, []),
    ]  # fmt: skip
    assert not program.asked(Locate)
    assert [each.pages for each in program.asked(Fetch)] == [[("/a", 1), ("/b", 1)], [("/c", 1)]]


@pytest.mark.parametrize("fault", ["silent", "lying"])
def test_a_located_read_fails_over_without_a_lookup(program: Program, fault: str) -> None:
    page = program.locate("/d")
    getattr(program.store, fault).add(2)
    caller = program.get_located(page)
    program.run()
    assert caller.result == ({"/d": b"D"}, [])
    assert program.served == {3: 1}
    assert not program.asked(Locate)
    assert page.holders == [2, 3]  # the caller may keep its Page in a cache


def test_a_located_page_is_looked_up_again_if_its_copy_is_gone(program: Program) -> None:
    page = program.locate("/a")
    program.store.pages["/a"] = 1, b"A", [3]
    program.store.empty.add(1)
    caller = program.get_located(page)
    program.run()
    assert caller.result == ({"/a": b"A"}, [])
    assert [each.names for each in program.asked(Locate)] == [["/a"]]
    assert program.served == {3: 1}
    assert not program.directory.avoid(program.now)


def test_a_located_page_without_replicas_is_looked_up(program: Program) -> None:
    page = program.locate("/a")
    page.holders = []
    caller = program.get_located(page)
    program.run()
    assert caller.result == ({"/a": b"A"}, [])


def test_a_replaced_page_fails_only_its_own_located_read(program: Program) -> None:
    callers = [program.get_located(program.locate(name)) for name in ("/a", "/b", "/c")]
    program.store.pages["/a"] = 2, b"new", [1]
    program.run()
    assert isinstance(callers[0].error, Unavailable) and "/a was replaced" in str(callers[0].error)
    assert [each.result for each in callers[1:]] == [({"/b": b"B"}, []), ({"/c": b"C"}, [])]


def test_a_located_read_accepts_a_new_version_with_the_same_content(program: Program) -> None:
    caller = program.get_located(program.locate("/a"))
    program.store.pages["/a"] = 2, b"A", [1]
    program.run()
    assert caller.result == ({"/a": b"A"}, [])


@pytest.mark.parametrize("order", [("old", "new"), ("new", "old")])
def test_located_reads_of_two_versions_never_get_the_other_content(
    program: Program, order: tuple[str, str]
) -> None:
    pages = {"old": program.locate("/a")}
    program.store.pages["/a"] = 2, b"new", [1]
    pages["new"] = program.locate("/a")
    callers = {which: program.get_located(pages[which]) for which in order}
    program.run()
    assert callers["new"].result == ({"/a": b"new"}, [])
    assert isinstance(callers["old"].error, Unavailable)


def test_a_cancelled_located_read_fetches_nothing(program: Program) -> None:
    program.leave(program.get_located(program.locate("/a")))
    program.run()
    assert not program.sent


# -- puts --------------------------------------------------------------------------------------


@pytest.fixture
def busy(program: Program) -> Program:
    """Has batches under way that take long, so that all who come are in the next one."""
    program.delay_s = lambda: 1000.0
    for number in range(8):
        program.put(f"/slow-{number}", timeout_s=1000.0)
    program.run(0)
    program.delay_s = lambda: 0.01
    return program


def test_queued_compatible_puts_share_one_batch(busy: Program) -> None:
    callers = [busy.put("/x"), busy.put("/same", "/y"), busy.put("/z", copies=3), busy.put("/x")]
    busy.run()
    assert busy.store.decided == [["/z"], ["/x", "/same", "/y"], ["/x"]]
    assert [each.result.skipped for each in callers] == [[], ["/same"], [], []]


def test_refused_page_fails_its_whole_put_but_no_other_put(busy: Program) -> None:
    callers = [busy.put("/w"), busy.put("/x", "/full"), busy.put("/y"), busy.put("/z")]
    busy.run()
    assert [each.error and type(each.error) for each in callers] == [None, Full, None, None]
    assert busy.store.decided == [["/y", "/z"], ["/w"]]


@pytest.mark.parametrize("after_s", [0.0, 0.105, 0.115], ids=["waiting", "begun", "reserving"])
def test_cancelled_put_stores_nothing_and_does_not_affect_other_puts(busy: Program, after_s: float) -> None:
    leaving, staying = busy.put("/x"), busy.put("/y")
    busy.run(after_s)
    busy.leave(leaving)
    busy.run()
    assert (busy.store.decided, busy.store.batches) == ([["/y"]], {})
    assert list(busy.told_at) == [staying]


@pytest.mark.parametrize(
    ("mute", "error"), [((Reserve,), Unreachable), ((Await,), NeverStored), ((Await, Abort), OutcomeUnknown)]
)
def test_each_writer_has_its_own_deadline(busy: Program, mute: tuple[type, ...], error: type) -> None:
    hasty, patient = busy.put("/x", timeout_s=1.0), busy.put("/y")
    busy.store.mute = mute
    busy.run(3.1)
    assert type(hasty.error) is error and not patient.finished
    busy.store.mute = ()
    busy.run()
    assert busy.store.decided == [["/y"]] and patient.result.version == VERSION


def test_puts_of_one_page_are_serialized_without_blocking_other_pages(program: Program) -> None:
    program.delay_s = lambda: 0.1
    same, other = [program.put("/x") for _ in range(9)], program.put("/y")
    program.leave(same.pop(1))
    program.run(0.35)
    assert list(program.told_at) == [same[0], other] and len(program.asked(Reserve)) == 3
    program.run()
    assert all(each.result for each in same)


def test_put_waits_half_its_timeout_for_an_earlier_put_of_the_page(busy: Program) -> None:
    behind = busy.put("/slow-0", timeout_s=4.0)
    busy.run()
    assert behind.result and 2.0 < busy.told_at[behind] < 2.2


def test_put_deadline_is_extended_while_its_shared_batch_progresses(program: Program) -> None:
    program.delay_s = lambda: 0.6
    small = program.put("/x", timeout_s=1.0)
    program.gathering.put([item("/y", bytes(16 * KIB))], 2, 0.0, 9.0, 9.0, 0.0, program.told)
    program.run()
    assert small.result and not program.asked(Abort)


def test_put_with_a_short_timeout_is_sent_without_waiting(busy: Program) -> None:
    busy.put("/x", timeout_s=0.05), busy.put("/y")
    busy.run(0.05)
    assert busy.store.decided == [["/x"]]


@pytest.mark.parametrize(
    "page", [item("/b", condition=ABSENT), item("/b", known=False), item("/b", bytes(256 * KIB))]
)
def test_conditional_unsized_and_large_puts_share_no_batch(page: PutItem) -> None:
    assert can_share([item("/a")]) and not can_share([item("/a"), page])


def test_fence_of_a_site_shares_no_batch_with_ordinary_pages() -> None:
    assert not can_share([item("/shop/_dws-releases/fence")])


@pytest.mark.parametrize(("bound", "value"), [("CALLERS_MAX", 2), ("CALLERS_MAX_BYTES", 10)])
def test_pending_calls_are_limited_by_count_and_bytes(
    program: Program, monkeypatch: pytest.MonkeyPatch, bound: str, value: int
) -> None:
    monkeypatch.setattr(bounds, bound, value)
    first, _ = program.put("/x"), program.put("/y")
    with pytest.raises(TryAgain, match="too many pending"):
        program.put("/z")
    program.leave(first)
    program.put("/z")
    program.run()
    assert program.store.decided == [["/y"], ["/z"]]


def test_close_fails_each_pending_call_with_a_separate_exception(busy: Program) -> None:
    busy.get("/a"), busy.put("/x")
    busy.gathering.fail(DwsError("closed"))
    assert [str(error) for error in {each.error for each in busy.told_at}] == ["closed"] * 10
    assert busy.gathering.due(1.0) == []
