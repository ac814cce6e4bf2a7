"""What a request is: make one, perform it, check what came.

What lives here: the shape of a Scenario, and those of pages. What must not: when
requests are made and what is counted of them (threads).

To load something other than pages, write another Scenario; the rest stays.
"""

import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from random import Random
from typing import Any, Final

import zmq
from msgspec import Struct

import dws
from loadgen.connecting import connect
from loadgen.plan import WARM, Kind, chooser, filling, in_turn, made_up, upload_name
from loadgen.talk import Work


class Thinking(threading.local):
    """Each thread's waits within requests, which are no part of a response time.

    They are not kept in the scenario, whose `__init__` and attributes are its author's. A thread of load
    gives this the plan's seed, and a sleep that ends when the run is stopped.
    """

    def __init__(self) -> None:
        self.total_s = 0.0
        self.drawn = Random()
        self.sleep: Callable[[float], object] = time.sleep

    def wait(self, least_s: float, most_s: float) -> None:
        began_s = time.monotonic()
        self.sleep(self.drawn.uniform(least_s, most_s))
        self.total_s += time.monotonic() - began_s


THINKING: Final = Thinking()


class Done(Struct, gc=False):
    """What one request that succeeded has moved."""

    pages: int = 0
    bytes: int = 0
    skipped: int = 0


class NotSent(Exception):
    """Open load: nothing was free to send a request within its time-out."""


class Scenario:
    """Requests of one thread. An exception is a failed request; its type is the kind of failure."""

    def __init__(self, work: Work | None = None, thread: int = 0, context: Any = None) -> None:
        """Made in the thread that uses it. One of your own is given all three, and may pass over them."""

    @property
    def served(self) -> Mapping[str, int]:
        """Pages that each server delivered so far, where that is known."""
        return {}

    def make(self, kind: Kind) -> Any:
        """The next request, ready to be sent. Not timed. What `perform` is given."""
        return kind

    def perform(self, request: Any) -> Done:
        """Send it, wait for the answer, check it. Timed."""
        raise NotImplementedError

    def think(self, least_s: float, most_s: float | None = None) -> None:
        """Wait on purpose in `perform`: for so long, or for a time between the two. Not timed."""
        THINKING.wait(least_s, least_s if most_s is None else most_s)

    def restart(self) -> None:
        """The warm-up, if there was one, is over: from here on requests are those of the plan's seed."""

    def close(self) -> None:
        """At the end, in the thread that made it."""


PageRequest = list[str] | dict[str, Any]
"""Names to download; or name → bytes or path to upload."""


class Turns:
    """What the threads of one client process share if they take downloads in turn, and not by choice."""

    def __init__(self, work: Work) -> None:
        self.warm, self.counted = (in_turn(work.rounds, work.plan, work.client) for _ in range(2))


class PageRequests:
    """What one thread asks for of pages, whichever way. turns: instead of choices of its own."""

    def __init__(self, work: Work, thread: int, turns: Turns | None = None) -> None:
        self._work = work
        self._thread = thread
        self._turns = turns
        self._uploads = 0
        plan = work.plan
        self._drawn = Random(f"{plan.seed}/{work.client}/{thread}/files{WARM}")
        self._filling = b"" if work.files or plan.request == "download" else filling(plan)
        if turns:
            self._choose = turns.warm
        elif plan.request != "upload":
            self._choose = chooser(work.names, plan, work.client, thread, WARM)

    def make(self, kind: Kind) -> PageRequest:
        return self._choose() if kind == "download" else self._upload()

    def restart(self) -> None:
        """The warm-up is over."""
        self._drawn = Random(f"{self._work.plan.seed}/{self._work.client}/{self._thread}/files")
        if self._turns:
            self._choose = self._turns.counted
        elif self._work.plan.request != "upload":
            self._choose = chooser(self._work.names, self._work.plan, self._work.client, self._thread)

    def _upload(self) -> dict[str, Any]:
        request, self._uploads = self._uploads, self._uploads + 1
        return {
            upload_name(self._work.prefix, self._work.client, self._thread, request, leaf): source
            for leaf, source in self._sources(request)
        }

    def _sources(self, request: int) -> Iterator[tuple[str, Any]]:
        """(name below the request's own, bytes or path) of one upload's pages."""
        plan = self._work.plan
        first = request * plan.files
        if self._work.files:
            for leaf, path in self._drawn.sample(self._work.files, plan.files):
                yield leaf, Path(path)
            return
        # Different for each page of a run, lest anything save work on pages that are alike.
        base = (self._work.client << 8 | self._thread) << 40
        for number in range(first, first + plan.files):
            yield str(number - first), made_up(base + number, plan.size_bytes, self._filling)


class PageScenario(Scenario):
    """Downloads and uploads of pages. The client checks every digest; a wrong one is an IntegrityError."""

    def __init__(self, client: "dws.Client", work: Work, thread: int, turns: Turns | None = None) -> None:
        self._client = client
        self._timeout_s = work.timeout_s
        self._requests = PageRequests(work, thread, turns)

    @property
    def served(self) -> Mapping[str, int]:
        served: Mapping[str, int] = self._client.served
        return served

    def make(self, kind: Kind) -> PageRequest:
        return self._requests.make(kind)

    def restart(self) -> None:
        self._requests.restart()

    def perform(self, request: PageRequest) -> Done:
        if isinstance(request, list):
            pages = self._client.get_many(request)
            return Done(len(pages), sum(map(len, pages.values())))
        stored = self._client.put(request, timeout_s=self._timeout_s)
        return Done(stored.pages, stored.bytes, len(stored.skipped))

    def close(self) -> None:
        self._client.close()


def open_pages(
    context: "zmq.Context[zmq.Socket[bytes]]", turns: Turns | None, work: Work, thread: int
) -> Scenario:
    """Connect one thread's client, with one question to the balancer, so that no request waits for that."""
    client = _connect(context, work)
    try:
        client.status()
        return PageScenario(client, work, thread, turns)
    except BaseException:
        client.close()
        raise


class OneClient:
    """The client that all threads of a process share: the first to come makes it, the last to go ends it."""

    def __init__(self, context: "zmq.Context[zmq.Socket[bytes]]", turns: Turns | None) -> None:
        self._context = context
        self._turns = turns
        self._lock = threading.Lock()
        self._client: dws.Client
        self._users = 0
        self._taken: Counter[str] | None = None

    def open(self, work: Work, thread: int) -> Scenario:
        """As `open_pages`."""
        with self._lock:
            if not self._users:
                self._client = _connect(self._context, work)
            self._users += 1
        try:
            self._client.status()
            return _SharingScenario(self, self._client, work, thread, self._turns)
        except BaseException:
            self.leave()
            raise

    def begin_counting(self) -> None:
        """What was served before the first call is of the warm-up."""
        with self._lock:
            if self._taken is None:
                self._taken = self._client.served.copy()

    def take_served(self) -> Counter[str]:
        """What servers have delivered, and no thread has counted yet."""
        with self._lock:
            before, self._taken = Counter(self._taken), self._client.served.copy()
            return self._taken - before

    def leave(self) -> None:
        with self._lock:
            self._users -= 1
            if not self._users:
                self._client.close()


class _SharingScenario(PageScenario):
    """The client does not tell for which thread a page was served: `served` is right in the sum of all."""

    def __init__(
        self, shared: OneClient, client: "dws.Client", work: Work, thread: int, turns: Turns | None
    ) -> None:
        super().__init__(client, work, thread, turns)
        self._shared = shared
        self._is_counting = False
        self._served: Counter[str] = Counter()

    @property
    def served(self) -> Mapping[str, int]:
        if self._is_counting:
            self._served += self._shared.take_served()
        return self._served

    def restart(self) -> None:
        super().restart()
        self._shared.begin_counting()
        self._is_counting = True

    def close(self) -> None:
        self._shared.leave()


def _connect(context: "zmq.Context[zmq.Socket[bytes]]", work: Work) -> "dws.Client":
    return connect(
        work.endpoint, timeout_s=work.timeout_s, context=context, max_stale_s=work.plan.max_stale_s,
        place=work.plan.place,
    )  # fmt: skip
