"""Mixed load on a cluster, as clients make it, and the history of what they saw.

What lives here: the pages of a drill, the threads that read and write them, and what came of each request.
What must not: faults, and any judging of the history (readback.py).

Three kinds of pages: *steady* ones, stored before the load and only read; *changing* ones, in families of a
few names that puts, conditional puts and removals overwrite all the time, and whose history is recorded;
and a large one, which one thread downloads again and again.
"""

import asyncio
import math
import random
import threading
import time
from collections import Counter
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from functools import partial
from typing import Any, Final, TypeVar

import msgspec
from msgspec import Struct

import dws
from dws.errors import Conflict, DwsError, NotFound, OutcomeUnknown
from dws.protocol.limits import MIB
from dws.protocol.messages import ABSENT
from dws.runtime.endpoints import endpoints_of
from dws.sim.consistency.operations import FAILED, OK, UNKNOWN, HistoryOp
from loadgen.connecting import connect, connect_async
from loadgen.drill.bodies import WrongBytesError, body, number_of
from patterns.zeromq import interrupts

Result = TypeVar("Result")

READ: Final = "read"
WRITE: Final = "write"
LARGE: Final = "large download"
#: By HTTP, where there are gateways.
VISIT: Final = "visit"
RELOAD: Final = "reload in a browser"

#: What a history calls those who share a client, with a number after it.
THREAD: Final = "thread"
TASK: Final = "task"

LARGE_NAME: Final = "/drill/large"
_FAMILY: Final = 3
#: A batch lies on one pair of servers: small ones spread over all.
_PRELOAD_PAGES: Final = 40
_PRELOAD_BATCH_BYTES: Final = 8 * MIB
_SIZES: Final = (40, 700, 4_000, 30_000, 300_000)
#: Between two downloads of the large page, and between two requests of a light load.
_REST_S: Final = 0.2
_NEWCOMER_EVERY_S: Final = 0.05
#: Callers of one client pause at random: in step, none would begin while another's lookup is under way.
_CALLER_PAUSE_MAX_S: Final = 0.02
#: Operations that a history has at the most; after them the load reads steady pages alone.
HISTORY_MAX: Final = 500_000
_ERRORS_KEPT: Final = 20
#: What threads rest after a failure, so that a cluster that refuses at once is not flooded.
_AFTER_FAILURE_S: Final = 0.05
_LOOK_EVERY_S: Final = 0.1


class AwaitedClient:
    """The calls of dws.Client that a history records, each as a task on `loop`, which runs in another thread.

    So one workload, and one way to record it, serves both kinds of client.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, endpoint: str, **options: Any) -> None:
        async def connect() -> dws.AsyncClient:
            return connect_async(endpoint, **options)

        self._loop = loop
        self._client = self._await(connect())

    def get_many(self, names: list[str]) -> dict[str, bytes]:
        return self._await(self._client.get_many(names))

    def put(self, pages: dict[str, bytes], **options: Any) -> None:
        self._await(self._client.put(pages, **options))

    def remove(self, names: list[str], **options: Any) -> None:
        self._await(self._client.remove(names, **options))

    def close(self) -> None:
        self._await(self._client.close())

    def _await(self, call: Coroutine[Any, Any, Result]) -> Result:
        return asyncio.run_coroutine_threadsafe(call, self._loop).result()


@contextmanager
def connect_awaited(endpoint: str, **options: Any) -> Iterator[AwaitedClient]:
    """With a loop of its own. To be left when no call is under way."""
    with closing(asyncio.new_event_loop()) as loop:
        thread = threading.Thread(target=loop.run_forever, name="drill-loop")
        thread.start()
        try:
            with closing(AwaitedClient(loop, endpoint, **options)) as client:
                yield client
        finally:
            loop.call_soon_threadsafe(loop.stop)
            thread.join()


class Shape(Struct, frozen=True, kw_only=True):
    """What load there is.

    removes: whether pages are removed and put on conditions too. shared: whether several threads write the
    same pages. Without either the outcome of a rebuild is certain.
    newcomers: threads that are a new client each time, and begin with any of several balancers: what one says
    that leads no more they would believe.
    callers: so many more threads share one client, and as many tasks one asyncio client. Only if `shared`.
    rest_s: of each thread after each request. timeout_s: how long one may take without being answered.
    """

    pages: int = 400
    page_bytes: int = 16 << 10
    large_bytes: int = 24 * MIB
    threads: int = 4
    families: int = 8
    removes: bool = True
    shared: bool = True
    newcomers: int = 0
    callers: int = 0
    rest_s: float = 0.0
    timeout_s: float = 30.0


class Tally(Struct):
    """Requests that ended since a moment, by kind."""

    since_s: float = 0.0
    served_s: dict[str, float] = {}
    """When the first one of this kind was answered that also began since then."""
    requests: int = 0
    failed: Counter[str] = msgspec.field(default_factory=Counter)
    slowest_s: dict[str, float] = {}
    errors: list[str] = []
    """The first of them."""

    def add(self, kind: str, began_s: float, ended_s: float, error: str) -> None:
        took_s = ended_s - began_s
        self.requests += 1
        if began_s >= self.since_s and not error:
            self.served_s.setdefault(kind, ended_s)
        self.slowest_s[kind] = max(took_s, self.slowest_s.get(kind, 0.0))
        if error:
            self.failed[kind] += 1
            if len(self.errors) < _ERRORS_KEPT:
                self.errors.append(f"{kind} after {took_s:.2f} s: {error}")


AnyClient = dws.Client | AwaitedClient
#: One request of a thread, which has a client, its own randomness and a number.
Job = Callable[[dws.Client, random.Random, int], None]


class _OfThread(threading.local):
    place = ""


class Workload:
    """One cluster's. `start` and `stop` may come once; `preload` before them."""

    def __init__(self, endpoint: str, shape: Shape, seed: int) -> None:
        self.shape = shape
        self.requests = self.answered = 0
        """So far; with an answer that was to be expected."""
        self.tally = Tally()
        """Since the last `mark`."""
        self.history: list[HistoryOp] = []
        self.initial: dict[str, int] = {}
        """Steady and large pages, with the number of the put that stored them."""
        self.jobs: list[Job] = []
        """Of more threads, to be added before the start."""
        self.places: dict[str, Callable[[], AbstractContextManager[None]]] = {"": nullcontext}
        """Where threads are, in turn, and how one gets there; to be set before the start."""
        self.excused = Tally()
        """Requests that the last `excusing` has kept out of `tally`."""
        self.light_until_s = 0.0
        """Until this time, by `now`, each thread makes only a few requests per second."""
        self.wrong: list[str] = []
        """Wrong bytes and lost pages that readers met."""
        self.failure: BaseException | None = None
        self.families = [
            [f"/drill/{family}/{member}" for member in range(_FAMILY)] for family in range(shape.families)
        ]
        self._endpoint = endpoint
        self._rng = random.Random(seed)
        self._began = time.monotonic()
        self._guard = threading.Lock()
        self._number = 0
        self._own = _OfThread()
        self._served: Counter[tuple[str, str]] = Counter()
        self._excused_until_s: dict[str, float] = {}
        self._is_only_reading = False
        self._stop = threading.Event()
        self._threads: list[threading.Thread] = []

    # -- before the load -----------------------------------------------------------------

    def preload(self) -> None:
        """Store the steady pages and the large one."""
        self.store([f"/drill/steady/{each:06d}" for each in range(self.shape.pages)])
        with connect(self._endpoint, timeout_s=self.shape.timeout_s) as client:
            number = self._next_number()
            client.put({LARGE_NAME: body(LARGE_NAME, number, self.shape.large_bytes)})
            self.initial[LARGE_NAME] = number

    def store(self, names: list[str]) -> None:
        """Pages that never change, and are read back in the end; also while the load is on."""
        each = max(1, min(_PRELOAD_PAGES, _PRELOAD_BATCH_BYTES // self.shape.page_bytes))
        with connect(self._endpoint, timeout_s=self.shape.timeout_s) as client:
            for first in range(0, len(names), each):
                interrupts.check()
                number, batch = self._next_number(), names[first : first + each]
                client.put({name: body(name, number, self.shape.page_bytes) for name in batch})
                self.initial |= dict.fromkeys(batch, number)

    @property
    def is_full(self) -> bool:
        """Whether nothing more is recorded, or written."""
        return len(self.history) >= HISTORY_MAX

    # -- the load -------------------------------------------------------------------------

    def start(self) -> None:
        jobs: list[Job] = [
            *([self._request] * self.shape.threads),
            self._download,
            *([self._come_anew] * self.shape.newcomers),
            *self.jobs,
        ]
        works = [partial(self._repeat, job) for job in jobs]
        if self.shape.callers:
            works += [partial(self._share, connect, THREAD), partial(self._share, connect_awaited, TASK)]
        for number, work in enumerate(works):
            seed = self._rng.getrandbits(64)
            thread = threading.Thread(target=self._run, args=(work, seed, number), name=f"drill-{number}")
            self._threads.append(thread)
            thread.start()

    def stop(self) -> None:
        """Ends the threads, each after the request that it is at. Raises what none of them expected.

        A drill that is interrupted does not wait for them: no node may be left to answer.
        """
        self._stop.set()
        for thread in self._threads:
            while thread.is_alive() and not interrupts.is_noted():
                thread.join(_LOOK_EVERY_S)
        self._threads.clear()
        if self.failure is not None:
            raise self.failure

    def count_served_anew(self) -> None:
        """As served only requests count that begin from now on."""
        with self._guard:
            self.tally.since_s = self.now()
            self.tally.served_s = {}

    def now(self) -> float:
        """Seconds since the workload was made: the clock of `history`."""
        return time.monotonic() - self._began

    @property
    def place(self) -> str:
        """Of the thread that asks."""
        return self._own.place

    @contextmanager
    def excusing(self, place: str) -> Iterator[None]:
        """Requests of this place that are under way meanwhile may fail. The history has them all the same."""
        self.excused = Tally(self.now())
        self._excused_until_s[place] = math.inf
        try:
            yield
        finally:
            self._excused_until_s[place] = self.now()

    @contextmanager
    def only_reading(self) -> Iterator[None]:
        """No write begins meanwhile."""
        self._is_only_reading = True
        try:
            yield
        finally:
            self._is_only_reading = False

    def _connect(self, endpoint: str) -> dws.Client:
        return connect(endpoint, timeout_s=self.shape.timeout_s, place=self.place)

    def _run(self, work: Callable[[random.Random, int], None], seed: int, number: int) -> None:
        self._own.place = list(self.places)[number % len(self.places)]
        try:
            with self.places[self.place]():
                work(random.Random(seed), number)
        except BaseException as failure:  # raised by `stop`, in the thread that waits for it
            self.failure = failure

    def _repeat(self, job: Job, rng: random.Random, number: int) -> None:
        with self._connect(self._endpoint) as client:
            while not self._stop.is_set():
                job(client, rng, number)
                self._note_served(client)
                if self.now() < self.light_until_s:
                    self._stop.wait(_REST_S)
                elif self.shape.rest_s:
                    self._stop.wait(self.shape.rest_s)

    def _share(
        self, opened: Callable[..., AbstractContextManager[AnyClient]], who: str, rng: random.Random,
        number: int,
    ) -> None:  # fmt: skip
        """One client and its callers. They all have this thread's number, and so its place."""
        with (
            opened(self._endpoint, timeout_s=self.shape.timeout_s, place=self.place) as client,
            ThreadPoolExecutor(self.shape.callers, f"drill-{who}") as callers,
        ):
            for caller in range(self.shape.callers):
                work = partial(self._call, client, f"{who}{caller}")
                callers.submit(self._run, work, rng.getrandbits(64), number)

    def _call(self, client: AnyClient, who: str, rng: random.Random, _: int) -> None:
        while not self._stop.wait(self.shape.rest_s + rng.uniform(0, _CALLER_PAUSE_MAX_S)):
            if self.is_full:
                return
            self._use_one_of(self.families, client, rng, who)

    def _note_served(self, client: dws.Client) -> None:
        with self._guard:
            self._served.update({(self.place, server): pages for server, pages in client.served.items()})
        client.served.clear()

    def _request(self, client: dws.Client, rng: random.Random, thread: int) -> None:
        is_full = self.is_full
        if (rng.random() < 0.6 or is_full) and self.shape.pages:
            self._read_steady(client, rng)
            return
        if is_full:
            self._stop.wait(_REST_S)
            return
        families = self.families if self.shape.shared else self.families[thread :: self.shape.threads]
        self._use_one_of(families, client, rng, f"c{thread}")

    def _use_one_of(self, families: list[list[str]], client: AnyClient, rng: random.Random, who: str) -> None:
        index = rng.randrange(len(families))
        family = families[index]
        # Names that are removed have gets of their own: of several, "not found" tells of one alone.
        if not self.shape.removes or index % 2:
            rng.choice((self.get, self._put))(client, family, rng, who)
            return
        one = [rng.choice(family)]
        rng.choice((self.get, self._put, self._put_if_absent, self._remove))(client, one, rng, who)

    def _read_steady(self, client: dws.Client, rng: random.Random) -> None:
        names = list(
            {f"/drill/steady/{rng.randrange(self.shape.pages):06d}" for _ in range(rng.randint(1, 8))}
        )

        def read() -> None:
            self._compare(client.get_many(names))

        self._timed(READ, read)

    def _download(self, client: dws.Client, rng: random.Random, thread: int) -> None:
        def download() -> None:
            with client.open(LARGE_NAME) as stream:
                self._compare({LARGE_NAME: stream.read()})

        self._timed(LARGE, download)
        self._stop.wait(_REST_S)

    def _come_anew(self, _: dws.Client, rng: random.Random, thread: int) -> None:
        self._stop.wait(_NEWCOMER_EVERY_S)
        if self.is_full:
            return
        endpoints = endpoints_of(self._endpoint)
        rng.shuffle(endpoints)
        with self._connect(",".join(endpoints)) as client:
            self.get(client, [rng.choice(rng.choice(self.families))], rng, f"c{thread}")

    def _compare(self, found: dict[str, bytes]) -> None:
        for name, data in found.items():
            number = self._seen(name, data)
            if number is not None and number != self.initial[name]:
                self.wrong.append(
                    f"{name}: has the content of put {number}, expected put {self.initial[name]}"
                )

    def _seen(self, name: str, data: bytes) -> int | None:
        try:
            return number_of(name, data)
        except WrongBytesError as error:
            self.wrong.append(str(error))
            return None

    # -- requests that are recorded --------------------------------------------------------------

    def get(self, client: AnyClient, names: list[str], rng: random.Random, who: str) -> None:
        """Look at all of these names at one moment."""
        began = self.now()
        found: dict[str, bytes] = {}

        def read() -> None:
            nonlocal found
            found = client.get_many(names)

        error = self._timed(READ, read, NotFound)
        if error is not None and not isinstance(error, NotFound):
            return
        # One of several that is not there says nothing of the others.
        if error is not None and len(names) > 1:
            return
        reads = {name: self._seen(name, found[name]) for name in names} if found else {names[0]: 0}
        known = {name: number for name, number in reads.items() if number is not None}
        self._record(HistoryOp("get", who, began, self.now(), OK, known))

    def see(
        self, kind: str, name: str, fetch: Callable[[], bytes], who: str, expected: type[DwsError]
    ) -> None:
        """Look at one name by other means than a client's. fetch: raises NotFound where it is not there, and
        `expected` where that says nothing of the cluster."""
        if self.is_full:
            return
        began = self.now()
        found: list[bytes] = []
        error = self._timed(kind, lambda: found.append(fetch()), NotFound, expected)
        if error is None or isinstance(error, NotFound):
            number = self._seen(name, found[0]) if found else 0
            if number is not None:
                self._record(HistoryOp("get", who, began, self.now(), OK, {name: number}))

    def look(self, kind: str, show: Callable[[], None], expected: type[DwsError]) -> None:
        """A request that no page's history tells of."""
        self._timed(kind, show, expected)

    def _put(self, client: AnyClient, names: list[str], rng: random.Random, who: str) -> None:
        some = rng.sample(names, rng.randint(1, len(names)))
        self._write("put", client, some, rng, who, absent=False)

    def _put_if_absent(self, client: AnyClient, names: list[str], rng: random.Random, who: str) -> None:
        self._write("put", client, names, rng, who, absent=True)

    def _remove(self, client: AnyClient, names: list[str], rng: random.Random, who: str) -> None:
        self._write("remove", client, names, rng, who, absent=False)

    def _write(
        self, kind: str, client: AnyClient, names: list[str], rng: random.Random, who: str, *, absent: bool
    ) -> None:
        if self._is_only_reading:
            return
        number = self._next_number() if kind == "put" else 0
        pages = {name: body(name, number, rng.choice(_SIZES)) for name in names} if number else {}
        conditions = dict.fromkeys(names, ABSENT) if absent else {}
        began = self.now()

        def write() -> None:
            if kind == "put":
                client.put(pages, conditions=conditions, timeout_s=self.shape.timeout_s)
            else:
                client.remove(names, timeout_s=self.shape.timeout_s)

        error = self._timed(WRITE, write, Conflict)
        writes = dict.fromkeys(names, number)
        ended = self.now()
        if error is None:
            operation = HistoryOp(kind, who, began, ended, OK, dict(conditions), writes)  # type: ignore[arg-type]
        elif isinstance(error, Conflict):
            operation = HistoryOp(kind, who, began, ended, FAILED, {}, writes, conditions)  # type: ignore[arg-type]
        elif isinstance(error, OutcomeUnknown) or not self.shape.shared:
            # After a rebuild what failed may have replaced what was visible.
            operation = HistoryOp(kind, who, began, None, UNKNOWN, {}, writes)  # type: ignore[arg-type]
        else:
            operation = HistoryOp(kind, who, began, ended, FAILED, {}, writes)  # type: ignore[arg-type]
        self._record(operation)

    def _record(self, operation: HistoryOp) -> None:
        with self._guard:
            self.history.append(operation)

    def _timed(self, kind: str, call: Callable[[], None], *expected: type[DwsError]) -> DwsError | None:
        began = self.now()
        error: DwsError | None = None
        try:
            call()
        except DwsError as failed:
            error = failed
        text = "" if error is None or isinstance(error, expected) else repr(error)
        with self._guard:
            self.requests += 1
            self.answered += not text
            is_excused = began < self._excused_until_s.get(self.place, 0.0)
            (self.excused if is_excused else self.tally).add(kind, began, self.now(), text)
        if text:
            self._stop.wait(_AFTER_FAILURE_S)
        return error

    def _next_number(self) -> int:
        with self._guard:
            self._number += 1
            return self._number

    # -- what came of it ---------------------------------------------------------------------------

    def served(self) -> Counter[tuple[str, str]]:
        """Pages that the threads' own clients got so far, by the client's place and the web server's name."""
        with self._guard:
            return self._served.copy()

    def mark(self) -> Tally:
        """The tally since the last mark; from now on there is a new one."""
        with self._guard:
            ended, self.tally = self.tally, Tally(self.now())
        return ended
