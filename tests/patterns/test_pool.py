"""The pool: who gets a request, what waits, what is tried again, and who is lost.

No sockets, no waiting: times are numbers that the tests make up. One property test
compares the choice of workers with a model that works it out anew from all that
happened; the stateful one does everything to a pool, in any order, and keeps books
of each request.
"""

from collections import Counter
from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from patterns import pool
from patterns.errors import LocalError
from patterns.pool import (
    ALIVE,
    ASKED,
    BEGUN,
    FULL,
    LATE,
    LOST,
    SENT,
    TRANSITIONS,
    WAITING,
    WORKER_TRANSITIONS,
    Effect,
    Fail,
    Pool,
    Probe,
    Send,
)
from tests.patterns.tables import without

DEADLINE = 100.0
#: Times of the pools below, in whole numbers.
PROBE_S, LOST_S = 2, 6

Pooled = Pool[str, str]


def pool_of(*workers: str, room: int = 2, waiting_max: int = 10, tries_max: int = 5) -> Pooled:
    made: Pooled = Pool(waiting_max, PROBE_S, LOST_S, tries_max)
    for worker in workers:
        assert made.add(worker, room, 0) == []
    return made


def pass_time(pooled: Pooled, until: float) -> list[tuple[float, Effect[str, str]]]:
    """Ticks when the pool wants them, so that it does not think it slept."""
    effects = []
    while (at := pooled.wake_at()) is not None and at <= until:
        effects += [(at, effect) for effect in pooled.tick(at)]
        pooled.check()
    return effects


# The table of a request's states


def to_sent(pooled: Pooled) -> None:
    pooled.add("worker", 1, 0)
    assert pooled.submit("request", DEADLINE, 0) == [Send("request", "worker")]


def to_begun(pooled: Pooled) -> None:
    to_sent(pooled)
    pooled.began("request")


TO_STATE: dict[str, Callable[[Pooled], object]] = {
    WAITING: lambda pooled: pooled.submit("request", DEADLINE, 0),
    SENT: to_sent,
    BEGUN: to_begun,
}

EVENTS: dict[str, Callable[[Pooled], object]] = {
    "send": lambda pooled: pooled.add("worker", 1, 0),
    "deadline": lambda pooled: pooled.tick(DEADLINE),
    "ended": lambda pooled: pooled.ended("request", 0),
    "began": lambda pooled: pooled.began("request"),
    "refused": lambda pooled: pooled.refused("request", 0),
    "tried too often": lambda pooled: pooled.refused("request", 0),
    "worker lost": lambda pooled: pooled.remove("worker", 0),
}


def pool_for(event: str) -> Pooled:
    return pool_of(tries_max=1 if event == "tried too often" else 2)


def state(pooled: Pooled) -> str | None:
    """From outside: what has begun fails with its worker."""
    if not len(pooled):
        return None
    if pooled.worker_of("request") is None:
        return WAITING
    return BEGUN if pooled.remove("worker", 0) == [Fail("request", LOST)] else SENT


@pytest.mark.parametrize("pair", TRANSITIONS, ids=" ".join)
def test_request_states_follow_their_transition_table(pair: tuple[str, str]) -> None:
    before, event = pair
    pooled = pool_for(event)
    TO_STATE[before](pooled)
    pooled.check()
    EVENTS[event](pooled)
    pooled.check()
    assert state(pooled) == TRANSITIONS[pair]


@pytest.mark.parametrize("pair", TRANSITIONS, ids=" ".join)
def test_pool_raises_if_a_transition_is_missing_from_its_table(
    pair: tuple[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    pooled = pool_for(pair[1])
    TO_STATE[pair[0]](pooled)
    monkeypatch.setattr(pool, "TRANSITIONS", without(TRANSITIONS, pair))
    with pytest.raises(KeyError):
        EVENTS[pair[1]](pooled)


# The table of a worker's states

AT: dict[str, float] = {ALIVE: 0, ASKED: PROBE_S, LOST: PROBE_S + LOST_S}
WORKER_EVENTS: dict[str, Callable[[Pooled], object]] = {
    "silent": lambda pooled: pass_time(pooled, AT[ASKED]),
    "still silent": lambda pooled: pass_time(pooled, AT[LOST]),
    "heard": lambda pooled: pooled.heard("worker", AT[LOST]),
}


@pytest.mark.parametrize("pair", WORKER_TRANSITIONS, ids=" ".join)
def test_worker_states_follow_their_transition_table(pair: tuple[str, str]) -> None:
    before, event = pair
    pooled = pool_of()
    to_begun(pooled)
    pass_time(pooled, AT[before])
    assert pooled.state("worker") == before
    WORKER_EVENTS[event](pooled)
    assert pooled.state("worker") == WORKER_TRANSITIONS[pair]
    pooled.check()


# Who gets a request


def test_the_least_loaded_worker_gets_the_next_request() -> None:
    pooled = pool_of("small", room=2)
    pooled.add("large", 4, 0)
    effects = [effect for number in range(6) for effect in pooled.submit(str(number), DEADLINE, 0)]
    assert [effect.worker for effect in effects if isinstance(effect, Send)] == [
        "small",
        "large",
        "large",
        "small",
        "large",
        "large",
    ]
    assert pooled.submit("waits", DEADLINE, 0) == []
    pooled.check()


def test_worker_selection_includes_load_from_other_clients() -> None:
    pooled = pool_of("busy", "free")
    pooled.told("busy", 1)
    pooled.told("nobody", 1)
    assert pooled.submit("a", DEADLINE, 0) == [Send("a", "free")]
    assert pooled.submit("b", DEADLINE, 0) == [Send("b", "busy")]
    assert pooled.submit("c", DEADLINE, 0) == [Send("c", "free")]
    pooled.check()


@pytest.mark.parametrize("room", [1, 3])
def test_idle_workers_share_evenly(room: int) -> None:
    pooled = pool_of("a", "b", "c", room=room)
    shares: Counter[str] = Counter()
    for number in range(300):
        [effect] = pooled.submit(str(number), DEADLINE, 0)
        assert isinstance(effect, Send)
        shares[effect.worker] += 1
        pooled.ended(str(number), 0)
    assert shares == {"a": 100, "b": 100, "c": 100}


def test_queued_requests_are_sent_in_order_as_capacity_frees_up() -> None:
    pooled = pool_of("a", room=1, waiting_max=3)
    assert [pooled.submit(name, DEADLINE, 0) for name in "rstu"] == [[Send("r", "a")], [], [], []]
    assert pooled.submit("v", DEADLINE, 0) == [Fail("v", FULL)]
    assert pooled.waiting == 3
    assert pooled.ended("t", 1) == []
    assert pooled.ended("r", 1) == [Send("s", "a")]
    assert pooled.ended("s", 1) == [Send("u", "a")]
    assert pooled.ended("s", 1) == []
    assert pooled.ended("u", 1) == []
    assert len(pooled) == 0
    pooled.check()


def test_added_capacity_is_used_for_queued_requests() -> None:
    pooled = pool_of()
    for name in "rstu":
        pooled.submit(name, DEADLINE, 0)
    assert pooled.add("a", 1, 0) == [Send("r", "a")]
    assert pooled.add("a", 1, 0) == []
    assert pooled.add("a", 3, 0) == [Send("s", "a"), Send("t", "a")]
    # With less room than it has requests, it gets the next one when enough of them have ended.
    assert pooled.add("a", 2, 0) == []
    assert pooled.ended("r", 0) == []
    assert pooled.ended("s", 0) == [Send("u", "a")]
    pooled.check()


def test_queued_request_fails_as_late_at_its_deadline() -> None:
    pooled = pool_of("a", room=1)
    pooled.submit("long", 5, 0)
    pooled.submit("second", 9, 0)
    pooled.submit("first", 7, 0)
    pooled.heard("a", 7)
    late = [each for each in pass_time(pooled, 9) if isinstance(each[1], Fail)]
    assert late == [(7, Fail("first", LATE)), (9, Fail("second", LATE))]
    assert pooled.worker_of("long") == "a"
    assert pooled.submit("too late", 8, 9) == []
    assert pooled.wake_at() == 8
    assert Fail("too late", LATE) in pooled.tick(9)


def test_expired_request_is_not_sent_to_a_worker() -> None:
    pooled = pool_of("a", room=1)
    pooled.submit("r", DEADLINE, 0)
    pooled.submit("s", 5, 0)
    pooled.submit("t", 9, 0)
    assert pooled.ended("r", 5) == [Fail("s", LATE), Send("t", "a")]
    pooled.check()


def test_deadlines_of_cancelled_requests_do_not_accumulate() -> None:
    pooled = pool_of("a", room=1)
    pooled.submit("r", DEADLINE, 0)
    for number in range(1000):
        pooled.submit(str(number), DEADLINE + number, 0)
        pooled.ended(str(number), 0)
    assert len(pooled._deadlines) < 100
    pooled.ended("r", 0)
    pass_time(pooled, PROBE_S)
    assert pooled.wake_at() is None


# Drain, refuse, remove


def test_draining_worker_finishes_its_requests_and_gets_no_new_requests() -> None:
    pooled = pool_of("a")
    pooled.submit("r", DEADLINE, 0)
    pooled.drain("a")
    assert pooled.submit("s", DEADLINE, 0) == []
    assert not pooled.is_idle("a")
    assert pooled.ended("r", 0) == []
    assert pooled.is_idle("a")
    pooled.check()
    assert pooled.add("a", 2, 0) == [Send("s", "a")]
    pooled.drain("nobody")
    assert pooled.is_idle("nobody")


def test_refused_request_is_retried_elsewhere_before_queued_requests() -> None:
    pooled = pool_of("a", "b", room=1)
    pooled.submit("r", DEADLINE, 0)
    pooled.submit("s", DEADLINE, 0)
    pooled.submit("t", DEADLINE, 0)
    assert pooled.refused("r", 0) == []
    assert pooled.refused("r", 0) == []
    assert pooled.ended("s", 0) == [Send("r", "b")]
    assert pooled.refused("nobody", 0) == []
    pooled.check()


def test_worker_capacity_recovers_gradually_after_a_refusal() -> None:
    """It is full with requests of others: each of ours would only be refused there."""
    pooled = pool_of("a", room=3)
    for name in "rstuv":
        pooled.submit(name, DEADLINE, 0)
    assert pooled.refused("t", 0) == []
    assert pass_time(pooled, 0.05) == []
    assert pooled.ended("r", 0.05) == [Send("t", "a"), Send("u", "a")]
    assert pooled.refused("u", 0.06) == []
    assert [effect for _, effect in pass_time(pooled, 0.2)] == [Send("u", "a")]


def test_worker_regains_full_capacity_after_a_refusal_if_the_queue_is_empty() -> None:
    pooled = pool_of("a", "b", room=3)
    pooled.submit("r", DEADLINE, 0)
    assert pooled.refused("r", 0) == [Send("r", "b")]
    pass_time(pooled, 0.2)
    assert [pooled.submit(name, DEADLINE, 1) for name in "stu"] == [
        [Send("s", "a")],
        [Send("t", "b")],
        [Send("u", "a")],
    ]


def test_refused_request_fails_after_the_maximum_number_of_attempts() -> None:
    pooled = pool_of("a", "b", "c", "d", tries_max=3)
    pooled.submit("r", DEADLINE, 0)
    assert [pooled.refused("r", 0) for _ in range(3)] == [
        [Send("r", "b")],
        [Send("r", "c")],
        [Fail("r", LOST)],
    ]
    assert len(pooled) == 0
    pooled.check()


def test_a_request_that_kills_its_workers_is_not_tried_for_ever() -> None:
    """The same worker each time: it starts again."""
    pooled = pool_of("a", tries_max=3)
    pooled.submit("r", DEADLINE, 0)
    for _ in range(2):
        assert pooled.remove("a", 0) == []
        assert pooled.add("a", 1, 0) == [Send("r", "a")]
        pooled.check()
    assert pooled.remove("a", 0) == [Fail("r", LOST)]


def test_a_worker_that_refuses_again_and_again_makes_a_request_late_not_lost() -> None:
    pooled = pool_of("a", tries_max=2)
    pooled.submit("r", 3, 0)
    tries = 1
    pooled.refused("r", 0)
    while (at := pooled.wake_at()) is not None and len(pooled):
        for effect in pooled.tick(at):
            if isinstance(effect, Fail):
                assert (at, effect) == (3, Fail("r", LATE))
            else:
                tries += 1
                pooled.refused("r", at)
        pooled.check()
    assert 10 < tries <= 31


def test_a_request_comes_back_to_a_worker_only_if_no_other_has_room() -> None:
    pooled = pool_of("a", "b", room=1)
    pooled.submit("r", DEADLINE, 0)
    pooled.submit("s", DEADLINE, 0)
    pooled.refused("r", 0)
    assert pass_time(pooled, 0.5) == [(0.1, Send("r", "a"))]
    assert pooled.ended("s", 0.5) == []
    assert pooled.refused("r", 0.5) == [Send("r", "b")]


def test_removing_a_worker_fails_started_requests_and_retries_the_rest() -> None:
    pooled = pool_of("a", room=3)
    for name in "rst":
        pooled.submit(name, DEADLINE, 0)
    pooled.began("s")
    pooled.add("b", 3, 0)
    assert pooled.remove("a", 0) == [Fail("s", LOST), Send("r", "b"), Send("t", "b")]
    assert pooled.remove("a", 0) == []
    assert pooled.state("a") is None
    pooled.heard("a", 0)
    pooled.check()


# Silence


def test_silent_worker_is_probed_then_lost_then_probed_every_second() -> None:
    pooled = pool_of("a", "b", room=2)
    for name in "rstu":
        pooled.submit(name, DEADLINE, 0)
    pooled.began("r")
    pooled.heard("b", 1)
    lost_at = PROBE_S + LOST_S
    effects = []
    for now in range(1, lost_at + 3):
        pooled.heard("b", now)
        effects += pass_time(pooled, now)
    assert effects == [
        *((at, Probe("a")) for at in range(PROBE_S, lost_at, PROBE_S)),
        (lost_at, Fail("r", LOST)),
        (lost_at + 1, Probe("a")),
        (lost_at + 2, Probe("a")),
    ]
    assert pooled.is_idle("a")
    # b is full: what a had not begun waits until something ends there, or a is back.
    assert pooled.ended("s", lost_at + 2) == [Send("t", "b")]
    pooled.submit("v", DEADLINE, lost_at + 2)
    pooled.heard("a", lost_at + 2.5)
    assert pooled.wake_at() == lost_at + 2.5
    assert pooled.tick(lost_at + 2.5) == [Send("v", "a")]
    assert pooled.state("a") == ALIVE


def test_a_worker_without_requests_may_be_silent() -> None:
    pooled = pool_of("a")
    assert pooled.wake_at() is None
    assert pooled.tick(1000) == []
    pooled.submit("r", 2000, 1000)
    assert pooled.tick(1000) == []
    assert pass_time(pooled, 1000 + PROBE_S) == [(1000 + PROBE_S, Probe("a"))]


def test_probed_worker_must_answer_even_after_its_requests_finish() -> None:
    """Or one that hangs would look idle, and get the next one."""
    pooled = pool_of("a")
    pooled.submit("r", DEADLINE, 0)
    pass_time(pooled, PROBE_S)
    pooled.ended("r", PROBE_S)
    pass_time(pooled, PROBE_S + LOST_S)
    assert pooled.state("a") == LOST


def test_slow_worker_keeps_its_request_while_it_answers_probes() -> None:
    pooled = pool_of("a")
    pooled.submit("r", DEADLINE, 0)
    pooled.began("r")
    asked = 0
    while (at := pooled.wake_at()) is not None and at < 60:
        for effect in pooled.tick(at):
            assert effect == Probe("a")
            asked += 1
            pooled.heard("a", at)
    assert asked == 60 / PROBE_S - 1
    assert pooled.worker_of("r") == "a"


def test_pool_declares_no_worker_lost_because_of_its_own_pause() -> None:
    pooled = pool_of("a")
    pooled.submit("r", DEADLINE, 0)
    pass_time(pooled, PROBE_S + LOST_S - 1)
    assert pooled.state("a") == ASKED
    awake = 50
    assert pooled.tick(awake) == [Probe("a")]
    assert pooled.counters["asleep"] == 1
    pass_time(pooled, awake + LOST_S - 1)
    assert pooled.state("a") == ASKED
    pass_time(pooled, awake + LOST_S)
    assert pooled.state("a") == LOST
    pooled.check()


def test_draining_worker_stays_drained_after_it_is_lost_and_returns() -> None:
    pooled = pool_of("a")
    pooled.submit("r", DEADLINE, 0)
    pooled.drain("a")
    pass_time(pooled, PROBE_S + LOST_S)
    assert pooled.worker_of("r") is None
    pooled.heard("a", 10)
    assert pooled.tick(10) == []
    assert pooled.add("a", 2, 10) == [Send("r", "a")]


def test_adding_a_lost_worker_again_does_not_revive_it() -> None:
    pooled = pool_of("a")
    pooled.submit("r", DEADLINE, 0)
    pass_time(pooled, PROBE_S + LOST_S)
    assert pooled.add("a", 3, 10) == []
    pooled.heard("a", 10)
    assert pooled.tick(10) == [Send("r", "a")]


# The caller's faults


def test_a_request_that_has_not_ended_cannot_be_submitted_again() -> None:
    pooled = pool_of("a")
    pooled.submit("r", DEADLINE, 0)
    with pytest.raises(LocalError, match="already submitted"):
        pooled.submit("r", DEADLINE, 0)
    pooled.ended("r", 0)
    assert pooled.submit("r", DEADLINE, 0) == [Send("r", "a")]


@pytest.mark.parametrize("figures", [(-1, 1, 1, 1), (0, 0, 1, 1), (0, 2, 1, 1), (0, 1, 1, 0)])
def test_invalid_pool_settings_raise_local_error(
    figures: tuple[int, float, float, int],
) -> None:
    with pytest.raises(LocalError, match="must satisfy"):
        Pool(*figures)


def test_worker_with_zero_capacity_raises_local_error() -> None:
    with pytest.raises(LocalError, match=r"capacity .* at least 1, got 0"):
        pool_of("a", room=0)


# The choice, against a model that works it out anew


STEPS = st.tuples(st.sampled_from(["submit", "submit", "end", "told"]), st.integers(0, 7))


@given(rooms=st.lists(st.integers(1, 4), min_size=1, max_size=4), steps=st.lists(STEPS, max_size=60))
def test_worker_selection_matches_a_reference_model(rooms: list[int], steps: list[tuple[str, int]]) -> None:
    pooled: Pool[int, int] = Pool(waiting_max=3)
    for worker, room in enumerate(rooms):
        pooled.add(worker, room, 0)
    sent: list[tuple[int, int]] = []  # every request with its worker, in order
    others = dict.fromkeys(range(len(rooms)), 0)
    waiting: list[int] = []
    ended: set[int] = set()

    def own(worker: int) -> int:
        return sum(whose == worker and request not in ended for request, whose in sent)

    def expected() -> list[Effect[int, int]]:
        effects: list[Effect[int, int]] = []
        while waiting:
            free = [worker for worker, room in enumerate(rooms) if own(worker) < room]
            if not free:
                break
            turns = {whose: turn for turn, (_, whose) in enumerate(sent)}
            worker = min(
                free,
                key=lambda each: ((own(each) + others[each]) / rooms[each], turns.get(each, -1), each),
            )
            sent.append((waiting.pop(0), worker))
            effects.append(Send(*sent[-1]))
        return effects

    for number, (what, which) in enumerate(steps):
        if what == "submit":
            full = len(waiting) == 3
            if not full:
                waiting.append(number)
            assert pooled.submit(number, DEADLINE, 0) == ([Fail(number, FULL)] if full else expected())
        elif what == "told":
            others[which % len(rooms)] = which
            pooled.told(which % len(rooms), which)
        elif live := [request for request, _ in sent if request not in ended] + waiting:
            request = live[which % len(live)]
            ended.add(request)
            if request in waiting:
                waiting.remove(request)
            assert pooled.ended(request, 0) == expected()
        pooled.check()
        assert (pooled.waiting, len(pooled)) == (len(waiting), len(set(dict(sent)) - ended) + len(waiting))


# Everything, in any order


class PoolWithBooks(RuleBasedStateMachine):
    """Keeps books of each request from the effects alone. Workers do as they like."""

    @initialize(waiting_max=st.integers(0, 4), tries_max=st.integers(1, 4))
    def begin(self, waiting_max: int, tries_max: int) -> None:
        self.waiting_max, self.tries_max = waiting_max, tries_max
        self.real: Pool[int, str] = Pool(waiting_max, PROBE_S, LOST_S, tries_max)
        self.now = 0.0
        self.number = 0
        self.rooms: dict[str, int] = {}
        self.draining: set[str] = set()
        self.deadlines: dict[int, float] = {}  # of each request that has not ended
        self.at: dict[int, str] = {}
        self.begun: set[int] = set()
        self.had_by: dict[int, set[str]] = {}

    def carry_out(self, effects: list[Effect[int, str]]) -> None:
        for effect in effects:
            match effect:
                case Send(request, worker):
                    assert self.now < self.deadlines[request]
                    assert request not in self.begun
                    assert worker not in self.draining
                    assert self.real.state(worker) != LOST
                    self.at[request] = worker
                    self.had_by.setdefault(request, set()).add(worker)
                    assert len(self.had_by[request]) <= self.tries_max
                case Fail(request, reason):
                    if reason == LATE:
                        assert self.now >= self.deadlines[request]
                    elif reason == LOST:
                        assert request in self.had_by
                    self.forget(request)
                case Probe(worker):
                    assert worker in self.rooms
        self.at = {each: whose for each, whose in self.at.items() if self.real.worker_of(each) is not None}
        for worker, room in self.rooms.items():
            if any(isinstance(effect, Send) and effect.worker == worker for effect in effects):
                assert list(self.at.values()).count(worker) <= room

    def forget(self, request: int) -> None:
        """It ended, and must not end again."""
        del self.deadlines[request]
        self.at.pop(request, None)
        self.begun.discard(request)

    def one_of(self, which: int) -> int:
        return sorted(self.deadlines)[which % len(self.deadlines)]

    @rule(worker=st.sampled_from("abc"), room=st.integers(1, 3))
    def add(self, worker: str, room: int) -> None:
        self.rooms[worker] = room
        self.draining.discard(worker)
        self.carry_out(self.real.add(worker, room, self.now))

    @rule(worker=st.sampled_from("abc"))
    def drain(self, worker: str) -> None:
        self.real.drain(worker)
        if worker in self.rooms:
            self.draining.add(worker)

    @rule(worker=st.sampled_from("abc"))
    def remove(self, worker: str) -> None:
        self.rooms.pop(worker, None)
        self.draining.discard(worker)
        self.carry_out(self.real.remove(worker, self.now))

    @rule(worker=st.sampled_from("abc"), others=st.integers(0, 5))
    def told(self, worker: str, others: int) -> None:
        self.real.told(worker, others)

    @rule(worker=st.sampled_from("abc"))
    def heard(self, worker: str) -> None:
        self.real.heard(worker, self.now)

    @rule(within=st.integers(0, 20))
    def submit(self, within: int) -> None:
        self.number += 1
        self.deadlines[self.number] = self.now + within
        self.carry_out(self.real.submit(self.number, self.now + within, self.now))

    @precondition(lambda self: self.deadlines)
    @rule(which=st.integers(0, 9))
    def began(self, which: int) -> None:
        request = self.one_of(which)
        self.real.began(request)
        if self.real.worker_of(request) is not None:
            self.begun.add(request)

    @precondition(lambda self: self.deadlines)
    @rule(which=st.integers(0, 9))
    def refused(self, which: int) -> None:
        self.carry_out(self.real.refused(self.one_of(which), self.now))

    @precondition(lambda self: self.deadlines)
    @rule(which=st.integers(0, 9))
    def ended(self, which: int) -> None:
        request = self.one_of(which)
        effects = self.real.ended(request, self.now)
        self.forget(request)
        self.carry_out(effects)

    @rule(late_s=st.sampled_from([0, 0, 0, 0.5, 10]))
    def tick(self, late_s: float) -> None:
        self.now = max(self.now, self.real.wake_at() or 0) + late_s
        self.carry_out(self.real.tick(self.now))
        # Nothing is due any more, and nothing waits that could be sent.
        assert (self.real.wake_at() or self.now + 1) > self.now
        assert all(deadline > self.now for each, deadline in self.deadlines.items() if each not in self.at)

    @invariant()
    def the_books_agree(self) -> None:
        self.real.check()
        assert len(self.real) == len(self.deadlines)
        for request in self.deadlines:
            worker = self.real.worker_of(request)
            assert worker == self.at.get(request)
        waiting = [each for each in self.deadlines if self.real.worker_of(each) is None]
        assert self.real.waiting == len(waiting)
        assert sum(each not in self.had_by for each in waiting) <= self.waiting_max

    def teardown(self) -> None:
        """Whatever happened: with a worker that works, each request ends."""
        if not hasattr(self, "real"):
            return
        for worker in "abc":
            self.remove(worker)
        self.add("a", 1)
        for _ in range(len(self.deadlines)):
            request = next(iter(self.at), None)
            if request is not None:
                effects = self.real.ended(request, self.now)
                self.forget(request)
                self.carry_out(effects)
        assert not self.deadlines


test_each_request_finishes_once_under_random_operations = PoolWithBooks.TestCase
