"""Requests go to the least loaded of several workers, and answers stream: one try once an answer has begun.

What lives here: which worker has what, what waits, and which workers are silent. What
must not: sockets, clocks, what a request is.

Guarantees
  - A request that is submitted ends once: by `Fail`, or by the caller's `ended`.
  - It is at one worker at a time, and after `began` never at another. Before that it
    is tried elsewhere if its worker refuses it or is lost, up to tries_max.
  - A worker has at most `room` requests of this pool. The next one goes to the least
    loaded, and to equally loaded ones in turn.
  - At most waiting_max requests wait, first come first served, beside those that
    come back from a worker, which go to the front. None is sent after its deadline.
  - A worker that has requests and is silent is asked for a sign of life, and lost if it
    gives none. One that works for long and answers is left alone, and a pool that was
    itself not running for a while accuses nobody.
What it cannot promise: that a request is executed once. A worker may be lost before
it could say that it began, or hang, wake, and begin what another has by now. Before
it begins what must not be repeated, it has to ask whether the request is still its own.
What it needs: a caller that drops what other workers say of a request than the one
that `worker_of` names.

Descends from the zguide's "Load Balancing Broker", whose workers ask for one request
at a time, and keep it when they die.
"""

import heapq
from collections import Counter, OrderedDict, deque
from collections.abc import Hashable
from math import inf
from typing import Final, Generic, NamedTuple, TypeAlias, TypeVar

from patterns.errors import LocalError

WAITING, SENT, BEGUN = "waiting", "sent", "begun"

#: (state of a request, event) → state; None: it has ended.
TRANSITIONS: Final[dict[tuple[str, str], str | None]] = {
    (WAITING, "send"): SENT,
    (WAITING, "deadline"): None,
    (WAITING, "ended"): None,
    (SENT, "began"): BEGUN,
    (SENT, "refused"): WAITING,
    (SENT, "worker lost"): WAITING,
    (SENT, "tried too often"): None,
    (SENT, "ended"): None,
    (BEGUN, "refused"): None,
    (BEGUN, "worker lost"): None,
    (BEGUN, "ended"): None,
}

ALIVE, ASKED, LOST = "alive", "asked", "lost"

#: (state of a worker, event) → state.
WORKER_TRANSITIONS: Final[dict[tuple[str, str], str]] = {
    (ALIVE, "silent"): ASKED,
    (ASKED, "heard"): ALIVE,
    (ASKED, "still silent"): LOST,
    (LOST, "heard"): ALIVE,
}

#: Reasons of a `Fail`, beside LOST: too many wait; no worker had room before the deadline.
FULL, LATE = "full", "late"

#: How often a lost worker is asked whether it is back.
_LOST_PROBE_S: Final = 1.0
#: A worker that refused a request is offered the next one after this, unless one of ours ends there before.
_REFUSED_S: Final = 0.1
_HISTORY: Final = 32
#: Deadlines of requests that wait no longer are kept until they outnumber the others by this.
_STALE_MAX: Final = 64

Request = TypeVar("Request", bound=Hashable)
Worker = TypeVar("Worker", bound=Hashable)


class Send(NamedTuple, Generic[Request, Worker]):
    """Give this request to that worker."""

    request: Request
    worker: Worker


class Probe(NamedTuple, Generic[Worker]):
    """Ask this worker for a sign of life."""

    worker: Worker


class Fail(NamedTuple, Generic[Request]):
    """The request has ended without an answer, or with a part of one: FULL, LATE or LOST."""

    request: Request
    reason: str


Effect: TypeAlias = Send[Request, Worker] | Probe[Worker] | Fail[Request]


class _Worker(Generic[Worker]):
    __slots__ = (
        "again_at", "drains", "heard", "limit", "load", "lost_at", "name", "others", "own", "probe_at",
        "room", "state",
    )  # fmt: skip

    def __init__(self, name: Worker, now: float) -> None:
        self.name = name
        self.state = ALIVE
        self.room = 0
        # What it may have at the moment: its room; less after a refusal; nothing if it drains or is lost.
        self.limit = 0
        self.drains = False
        self.own = 0
        self.others = 0
        self.load = 0.0
        # Or when it got its first request, if that was later: silence without work is none.
        self.heard = now
        self.probe_at = self.lost_at = self.again_at = now

    def weigh(self) -> None:
        self.load = (self.own + self.others) / self.room


class _Request(Generic[Request, Worker]):
    __slots__ = ("deadline", "had_by", "name", "state", "tries", "worker")

    def __init__(self, name: Request, deadline: float) -> None:
        self.name = name
        self.deadline = deadline
        self.state: str | None = WAITING
        self.worker: _Worker[Worker] | None = None
        self.tries = 0
        self.had_by: tuple[Worker, ...] = ()


class Pool(Generic[Request, Worker]):
    """waiting_max: requests that wait for a worker with room; one more fails as FULL.
    probe_after_s: silence of a worker with requests until it is asked for a sign of life, and asked again.
    lost_after_s: silence after it was first asked until it is lost. Longer than the longest time for
        which a healthy worker does not read what comes.
    tries_max: workers that refuse a request, or are lost with it, until it fails: one that kills them must
        not kill them all. A worker that refuses it again counts once.

    Call `tick` after every message that waits was handed in: one of them may be the sign of life.
    """

    def __init__(
        self,
        waiting_max: int = 1024,
        probe_after_s: float = 0.25,
        lost_after_s: float = 0.75,
        tries_max: int = 5,
    ) -> None:
        if waiting_max < 0 or not 0 < probe_after_s <= lost_after_s or tries_max < 1:
            raise LocalError("wanted: waiting_max >= 0, 0 < probe_after_s <= lost_after_s, tries_max >= 1")
        self._waiting_max = waiting_max
        self._probe_after_s = probe_after_s
        self._lost_after_s = lost_after_s
        self._tries_max = tries_max
        self._workers: dict[Worker, _Worker[Worker]] = {}
        # The one that got a request last stands last: the first of equally loaded ones has its turn. Not the
        # dict, which would be made anew every few requests if it were kept in this order.
        self._turns: list[_Worker[Worker]] = []
        self._requests: dict[Request, _Request[Request, Worker]] = {}
        self._waiting: OrderedDict[Request, _Request[Request, Worker]] = OrderedDict()
        # (deadline, a number that no two share, request) of those that wait, and of some that did.
        self._deadlines: list[tuple[float, int, _Request[Request, Worker]]] = []
        self._number = 0
        # When workers must be looked at next.
        self._look_at = inf
        self.counters: Counter[str] = Counter()
        self._history: deque[str] = deque(maxlen=_HISTORY)

    def __len__(self) -> int:
        """Requests that have not ended."""
        return len(self._requests)

    @property
    def waiting(self) -> int:
        return len(self._waiting)

    def worker_of(self, request: Request) -> Worker | None:
        """The worker that has this request now. What another worker says of it is out of date."""
        each = self._requests.get(request)
        return None if each is None or each.worker is None else each.worker.name

    def state(self, worker: Worker) -> str | None:
        """ALIVE, ASKED or LOST; None for one that is not known."""
        each = self._workers.get(worker)
        return None if each is None else each.state

    def is_idle(self, worker: Worker) -> bool:
        """It has none of this pool's requests: one that drains may stop."""
        each = self._workers.get(worker)
        return each is None or not each.own

    # Workers

    def add(self, worker: Worker, room: int, now: float) -> list[Effect[Request, Worker]]:
        """A worker that can work on `room` requests at once. For a known one this changes its room, and takes
        a drain back; said again, it changes nothing. It is no sign of life."""
        if room < 1:
            raise LocalError(f"a worker with room for {room} requests", self._history)
        each = self._workers.get(worker)
        if each is None:
            each = self._workers[worker] = _Worker(worker, now)
            self._turns.append(each)
        elif each.room == room and not each.drains:
            return []
        each.room = room
        each.drains = False
        each.limit = 0 if each.state == LOST else room
        each.weigh()
        effects: list[Effect[Request, Worker]] = []
        self._serve(now, effects)
        return effects

    def drain(self, worker: Worker) -> None:
        """It gets no new requests; what it has goes on."""
        each = self._workers.get(worker)
        if each is not None:
            each.drains = True
            each.limit = 0

    def remove(self, worker: Worker, now: float) -> list[Effect[Request, Worker]]:
        """It is gone: what it had begun fails, the rest is tried elsewhere."""
        effects: list[Effect[Request, Worker]] = []
        each = self._workers.pop(worker, None)
        if each is not None:
            self._turns.remove(each)
            self._take_all_back(each, effects)
            self._serve(now, effects)
        return effects

    def told(self, worker: Worker, others: int) -> None:
        """It said how many requests it has from others than this pool."""
        each = self._workers.get(worker)
        if each is not None:
            each.others = others
            each.weigh()

    def heard(self, worker: Worker, now: float) -> None:
        """Any sign of life. A lost worker is back: the next `tick`, wanted at once, gives it what waits."""
        each = self._workers.get(worker)
        if each is None:
            return
        each.heard = now
        if each.state == ALIVE:
            return
        if each.state == LOST:
            each.limit = 0 if each.drains else each.room
            self._look_at = min(self._look_at, now)
        self._step(each, "heard")

    # Requests

    def submit(self, request: Request, deadline: float, now: float) -> list[Effect[Request, Worker]]:
        """Send it to a worker, or have it wait for one until its deadline."""
        if request in self._requests:
            raise LocalError(f"request {request!r} was submitted before, and has not ended", self._history)
        each: _Request[Request, Worker] = _Request(request, deadline)
        if not self._waiting and now < deadline:
            worker = self._choose(())
            if worker is not None:
                self._requests[request] = each
                return [self._send(each, worker, now)]
        if len(self._waiting) >= self._waiting_max:
            self.counters[FULL] += 1
            return [Fail(request, FULL)]
        self._requests[request] = each
        self._wait(each)
        return []

    def began(self, request: Request) -> None:
        """From here on it is never tried again."""
        each = self._requests.get(request)
        if each is not None and each.state == SENT:
            each.state = TRANSITIONS[SENT, "began"]

    def refused(self, request: Request, now: float) -> list[Effect[Request, Worker]]:
        """Its worker did not begin it: elsewhere, unless it was tried too often, or had begun after all."""
        each = self._requests.get(request)
        if each is None or each.worker is None:
            return []
        worker = each.worker
        self.counters["refused"] += 1
        effects: list[Effect[Request, Worker]] = []
        self._take_back(each, "refused", effects)
        # It has no room for more than this, whatever we believed.
        worker.limit = min(worker.limit, worker.own)
        worker.again_at = now + _REFUSED_S
        self._look_at = min(self._look_at, worker.again_at)
        self._serve(now, effects)
        return effects

    def ended(self, request: Request, now: float) -> list[Effect[Request, Worker]]:
        """It is answered, or its caller is gone; a waiting request may take its slot."""
        each = self._requests.get(request)
        if each is None:
            return []
        each.state = TRANSITIONS[each.state or "", "ended"]
        del self._requests[request]
        worker = each.worker
        if worker is None:
            del self._waiting[request]
            return []
        worker.own -= 1
        worker.weigh()
        if 0 < worker.limit < worker.room:
            # It refused one before. Where requests end, there is room for more and more.
            worker.limit += 1
        effects: list[Effect[Request, Worker]] = []
        if self._waiting:
            self._serve(now, effects)
        return effects

    # Time

    def tick(self, now: float) -> list[Effect[Request, Worker]]:
        """What is due by now; cheap if nothing is."""
        effects: list[Effect[Request, Worker]] = []
        if now >= self._look_at:
            self._look(now, effects)
        deadlines = self._deadlines
        while deadlines and deadlines[0][0] <= now:
            each = heapq.heappop(deadlines)[2]
            if each.state == WAITING:
                self._fail_late(each, effects)
        return effects

    def wake_at(self) -> float | None:
        """When `tick` next has something to do."""
        deadlines = self._deadlines
        while deadlines and deadlines[0][2].state != WAITING:
            heapq.heappop(deadlines)
        at = min(self._look_at, deadlines[0][0]) if deadlines else self._look_at
        return None if at == inf else at

    def _look(self, now: float, effects: list[Effect[Request, Worker]]) -> None:
        # So late that this process slept: the worker may have slept too, on the same machine.
        slept = now - self._look_at > self._probe_after_s
        if slept:
            self.counters["asleep"] += 1
        self._look_at = inf
        for each in self._workers.values():
            again_at = min(self._watch(each, slept, now, effects), self._reopen(each, now))
            self._look_at = min(self._look_at, again_at)
        self._serve(now, effects)

    def _watch(
        self, each: _Worker[Worker], slept: bool, now: float, effects: list[Effect[Request, Worker]]
    ) -> float:
        """Ask a silent worker for a sign of life, and give it up in the end; when to look at it again."""
        if each.state == ALIVE:
            if not each.own:
                return inf
            silent_at = each.heard + self._probe_after_s
            if now < silent_at:
                return silent_at
            self._step(each, "silent")
            each.probe_at = now
            each.lost_at = now + self._lost_after_s
        elif each.state == ASKED and slept:
            each.probe_at = now
            each.lost_at = now + self._lost_after_s
        elif each.state == ASKED and now >= each.lost_at:
            self._step(each, "still silent")
            self.counters["lost"] += 1
            each.limit = 0
            each.probe_at = now + _LOST_PROBE_S
            self._take_all_back(each, effects)
        if now >= each.probe_at:
            effects.append(Probe(each.name))
            each.probe_at = now + (self._probe_after_s if each.state == ASKED else _LOST_PROBE_S)
        return min(each.probe_at, each.lost_at) if each.state == ASKED else each.probe_at

    def _reopen(self, each: _Worker[Worker], now: float) -> float:
        """Offer a worker that refused a request one more, or all its room if nothing waits to flood it; when
        to do so again."""
        if each.limit == each.room or each.drains or each.state == LOST:
            return inf
        if now >= each.again_at:
            each.limit = each.limit + 1 if self._waiting else each.room
            each.again_at = now + _REFUSED_S
        return inf if each.limit == each.room else each.again_at

    # Between them

    def _choose(self, had_by: tuple[Worker, ...]) -> _Worker[Worker] | None:
        """The least loaded worker with room; one that had the request only if no other has room."""
        best = None
        least = inf
        for each in self._turns:
            if each.own < each.limit and each.load < least and each.name not in had_by:
                best = each
                least = each.load
        return self._choose(()) if best is None and had_by else best

    def _serve(self, now: float, effects: list[Effect[Request, Worker]]) -> None:
        """Send what waits, as far as there is room."""
        while self._waiting:
            each = next(iter(self._waiting.values()))
            if now >= each.deadline:
                self._fail_late(each, effects)
                continue
            worker = self._choose(each.had_by)
            if worker is None:
                return
            del self._waiting[each.name]
            effects.append(self._send(each, worker, now))

    def _send(
        self, each: _Request[Request, Worker], worker: _Worker[Worker], now: float
    ) -> Send[Request, Worker]:
        each.state = TRANSITIONS[WAITING, "send"]
        each.worker = worker
        if not worker.own and worker.state == ALIVE:
            worker.heard = now
            self._look_at = min(self._look_at, now + self._probe_after_s)
        worker.own += 1
        worker.weigh()
        self._turns.remove(worker)
        self._turns.append(worker)
        return Send(each.name, worker.name)

    def _wait(self, each: _Request[Request, Worker]) -> None:
        self._waiting[each.name] = each
        self._number += 1
        heapq.heappush(self._deadlines, (each.deadline, self._number, each))
        if len(self._deadlines) > 2 * len(self._waiting) + _STALE_MAX:
            self._deadlines = [
                (each.deadline, number, each) for number, each in enumerate(self._waiting.values())
            ]
            heapq.heapify(self._deadlines)

    def _take_all_back(self, worker: _Worker[Worker], effects: list[Effect[Request, Worker]]) -> None:
        # The last one first, since each goes to the front.
        for each in [each for each in reversed(self._requests.values()) if each.worker is worker]:
            self._take_back(each, "worker lost", effects)

    def _take_back(
        self, each: _Request[Request, Worker], event: str, effects: list[Effect[Request, Worker]]
    ) -> None:
        """Its worker will not answer it: it waits again, in front, or fails."""
        worker = each.worker
        assert worker is not None
        worker.own -= 1
        worker.weigh()
        each.worker = None
        had_it_before = worker.name in each.had_by
        if event == "worker lost" or not had_it_before:
            each.tries += 1
        if each.state == SENT and each.tries >= self._tries_max:
            event = "tried too often"
        each.state = TRANSITIONS[each.state or "", event]
        if each.state == WAITING:
            if not had_it_before:
                each.had_by += (worker.name,)
            self._wait(each)
            self._waiting.move_to_end(each.name, last=False)
        else:
            del self._requests[each.name]
            self.counters["failed"] += 1
            effects.append(Fail(each.name, LOST))

    def _fail_late(self, each: _Request[Request, Worker], effects: list[Effect[Request, Worker]]) -> None:
        each.state = TRANSITIONS[WAITING, "deadline"]
        del self._waiting[each.name]
        del self._requests[each.name]
        self.counters[LATE] += 1
        effects.append(Fail(each.name, LATE))

    def _step(self, each: _Worker[Worker], event: str) -> None:
        before, each.state = each.state, WORKER_TRANSITIONS[each.state, event]
        self._history.append(f"{each.name!r} {before} --{event}--> {each.state}")

    def check(self) -> None:
        """A request is in one state; workers' counts and loads add up; bounds hold."""
        by_worker = Counter(each.worker.name for each in self._requests.values() if each.worker is not None)
        assert by_worker == +Counter({name: each.own for name, each in self._workers.items()})
        assert self._waiting.keys() == {n for n, each in self._requests.items() if each.state == WAITING}
        assert all((each.worker is None) == (each.state == WAITING) for each in self._requests.values())
        assert sum(not each.tries for each in self._waiting.values()) <= self._waiting_max
        assert all(len(each.had_by) <= each.tries < self._tries_max for each in self._requests.values())
        assert {id(each) for each in self._waiting.values()} <= {id(each) for _, _, each in self._deadlines}
        assert Counter(map(id, self._turns)) == Counter(map(id, self._workers.values()))
        for each in self._workers.values():
            assert each.load == (each.own + each.others) / each.room
            assert each.limit <= each.room
            assert not each.limit or not (each.drains or each.state == LOST)
            assert each.own == 0 or each.state != LOST
