"""A client's operations under way: each gets its replies, silence and time, and its caller is woken.

What lives here: all that is the same for threads (runner.py) and an event loop (loop_runner.py). What must
not: sockets and waiting, which those add; which operations there are (client_calls.py); what they do, and
which balancer is asked (dws/client).

Operations and the directory are changed under `lock` alone. Public methods take it; the others expect it.
"""

import os
import random
import threading
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Sequence
from functools import partial
from math import inf
from typing import Any, Final, TypeVar

import zmq

from dws import messages
from dws.client.balancers import AGAIN_S, PING_S, SILENT_S
from dws.client.caller import Caller
from dws.client.gathering import Gathering
from dws.client.operation import Directory, Operation, Send
from dws.client.page_stream import StreamPage
from dws.client.upload import PutBatch
from dws.errors import ConfigError, DwsError, NotAllowed, TimedOut, Unreachable, WrongThread
from dws.messages import Error
from dws.nodes.keys import ClientKey
from dws.nodes.leader_search import LeaderSearch

_SILENCE_S: Final = 2.0
#: After so long without any reply a refusal is looked for: at the first question, and later.
_REFUSED_FIRST_S: Final = 0.3
_REFUSED_LATER_S: Final = 2.0
_REFUSED_WITHIN_S: Final = 0.5
#: By so long after its deadline every call has an operation, or its end.
_LOST_S: Final = 5.0
_CLOSED: Final = "the client is closed"

Result = TypeVar("Result")

#: Told once, with the seconds that an operation may take, that nothing has answered so far.
OnSilence = Callable[[float], None] | None
#: By which to connect now, if the cluster has keys.
Key = Callable[[], ClientKey] | None
#: The operation that waits for a reply, its tag, and the peer asked; no operation: a look for the leader.
Asked = tuple[Operation | None, Any, str]
#: What a call waits for: an operation of its own, or its part in one that is shared.
Work = Operation | Caller


class _Waiters:
    """Calls that sleep. Apart from the dispatcher, which would else be kept alive by its own operations."""

    def __init__(self) -> None:
        self._of: dict[Work, tuple[Callable[[], bool], Callable[[], None]]] = {}

    def add(self, works: Collection[Work], is_over: Callable[[], bool], wake: Callable[[], None]) -> None:
        """wake: may be called more than once."""
        for work in works:
            self._of[work] = is_over, wake

    def remove(self, works: Collection[Work]) -> None:
        for work in works:
            self._of.pop(work, None)

    def moved(self, work: Work) -> None:
        if waiter := self._of.get(work):
            is_over, wake = waiter
            if is_over():
                wake()


class Dispatcher(ABC):
    """rng: for batch ids."""

    can_await = False
    """Whether calls may await other things than this object, such as their callers' async streams."""

    def __init__(
        self, balancers: LeaderSearch, directory: Directory, rng: random.Random, on_silence: OnSilence,
        key: Key,
    ) -> None:  # fmt: skip
        self.balancers = balancers
        self.directory = directory
        self.closed = False
        # Reentrant: the garbage collector may close a page in a thread that holds it.
        self.lock = threading.RLock()
        self.served: Counter[str] = Counter()
        # No methods of this object's: requests that wait would keep it alive.
        self.new_id = partial(rng.randbytes, 16)
        self._count = partial(_count, self.served, directory)
        self.gathering = Gathering(directory, self.new_id, self._count)
        self._has_gathered = False
        """Until then `gathering` need not be asked."""
        self._on_silence = on_silence
        self._key = key
        self._pid = os.getpid()
        self._waiters = _Waiters()
        self._running: set[Operation] = set()
        self._wanting: set[StreamPage] = set()
        """Those that found no room on their line."""
        self._tick_at = inf
        """No running operation wants a tick before."""
        self._heard_at = 0.0
        self._look_at = inf
        """Then there has been silence for so long that it may be a refusal, or another balancer leads."""
        self._looked_at = 0.0
        self._refused_at = 0.0
        """No refusal is looked for before."""
        self._patience_s = SILENT_S if balancers.others else _REFUSED_LATER_S
        """The silence after which it is looked into."""

    # -- what threads and loops do differently -----------------------------------------------

    @abstractmethod
    def has_company(self) -> bool:
        """Whether other calls may share messages with one that begins now. If not, an operation of its own
        costs less. Either way is right."""

    @abstractmethod
    async def until(self, works: Collection[Work], is_over: Callable[[], bool]) -> None:
        """Wait. is_over: asked under the lock, at once and whenever one of these may have moved; it is to
        hold when they have finished."""

    @abstractmethod
    async def offload(self, function: Callable[..., Result], *arguments: Any) -> Result:
        """Call what may block, where it holds up no other caller."""

    @abstractmethod
    async def during(self, operation: Operation, step: Awaitable[None]) -> None:
        """Await a step that is of no use once the operation has finished, and may be cancelled then."""

    @abstractmethod
    def close(self) -> None:
        """Calls that are under way raise DwsError."""

    @abstractmethod
    def _request(self, asked: Asked, message: Any, timeout_s: float, data: Any = None) -> None:
        """Send it; later `_replied` or `_unanswered` is called. May raise ZMQError if it is no endpoint."""

    @abstractmethod
    def _hasten(self, endpoint: str) -> None:
        """What this peer was asked is unanswered now."""

    @abstractmethod
    def _drop(self, endpoint: str) -> None:
        """Close the connection."""

    @abstractmethod
    def _reschedule(self) -> None:
        """`_wake_at` may be sooner than it was."""

    @abstractmethod
    def _look_for_refusal(self, look: Callable[[], NotAllowed | None]) -> None:
        """Hand `_refused` the result of `look`, which blocks."""

    # -- for callers -------------------------------------------------------------------------

    def check_usable(self) -> None:
        """Raises WrongThread in a process that was forked: there libzmq's own threads are missing, and
        nothing would ever come. DwsError once it is closed."""
        if os.getpid() != self._pid:
            raise WrongThread("a client belongs to the process that made it: connect again after a fork")
        if self.closed:
            raise DwsError(_CLOSED)

    async def result(self, operation: Operation, tell: Callable[[], None] | None = None) -> Any:
        """Run it to its end; raises its error. tell: called under the lock whenever it may have moved."""

        def is_over() -> bool:
            if tell is not None:
                tell()
            return operation.finished

        try:
            self.begin(operation)
            await self.until((operation,), is_over)
        except BaseException:
            self.forget(operation)
            raise
        self.raise_if_failed(operation)
        return operation.result

    async def gathered(self, join: Callable[..., Caller], *arguments: Any) -> Any:
        """The same of a call that shares messages. join: a method of `gathering`, with its arguments before
        the time."""
        self.check_usable()
        with self.lock:
            if self.closed:
                raise DwsError(_CLOSED)
            self._has_gathered = True
            caller = join(*arguments, time.monotonic(), self._waiters.moved)
            self._reschedule()
        try:
            await self.until((caller,), lambda: caller.finished or self._fail_if_lost(caller))
        except BaseException:
            with self.lock:
                if not caller.finished and (unwanted := self.gathering.leave(caller)) is not None:
                    self.forget(unwanted)
                self._reschedule()
            raise
        self.raise_if_failed(caller)
        return caller.result

    def begin(self, operation: Operation) -> None:
        self.check_usable()
        with self.lock:
            if self.closed:
                raise DwsError(_CLOSED)
            self._begin(operation, time.monotonic())
            self._reschedule()

    def nudge(self, operation: Operation) -> None:
        """Its caller is back, and may have brought bytes or taken some."""
        with self.lock:
            if operation in self._running:
                self._go_on(operation, ())
                self._reschedule()

    def forget(self, operation: Operation) -> None:
        """Run it no further; what comes for it is dropped. Of a batch the balancer is told that nobody waits
        for it any more; its answer is not waited for."""
        if operation not in self._running or os.getpid() != self._pid:
            return
        with self.lock:
            self._give_up(operation, DwsError("given up"))
            self._go_on(operation, ())

    def count(self, sources: dict[int, int]) -> None:
        """These servers have delivered so many pages, or chunks."""
        with self.lock:
            self._count(sources)

    def raise_if_failed(self, work: Work) -> None:
        if work.error is None:
            return
        if isinstance(work.error, Unreachable):
            raise Unreachable(self.balancers.no_answer(time.monotonic() - work.began))
        raise work.error

    # -- operations --------------------------------------------------------------------------

    def _begin(self, operation: Operation, now: float) -> None:
        operation.began = now
        if not self._running:
            self._look_at = now + (self._patience_s if self._heard_at else _REFUSED_FIRST_S)
        self._running.add(operation)
        self._go_on(operation, operation.start(now))

    def _go_on(self, operation: Operation, sends: Sequence[Send]) -> None:
        """Send what it wants sent, and let it know the time after that. The others need not know before
        they want to."""
        if sends:
            self._send(operation, sends)
        if not operation.finished:
            late_sends = operation.tick(time.monotonic())
            if late_sends:
                self._send(operation, late_sends)
            self._tick_at = min(self._tick_at, operation.wake_at())
        if operation.finished:
            self._running.discard(operation)
        if type(operation) is StreamPage:
            if operation.share is not None and operation.share.is_wanting:
                self._wanting.add(operation)
            else:
                self._wanting.discard(operation)
        self._waiters.moved(operation)

    def _send(self, operation: Operation, sends: Sequence[Send]) -> None:
        balancers = self.balancers
        if balancers.relay:
            self._look(balancers.looks_back(time.monotonic()))
        for send in sends:
            message = send.message
            if send.server == 0:
                endpoint = balancers.asked
                message = balancers.wrapped(message, send.timeout_s)
            elif send.server in self.directory.servers:
                endpoint = self.directory.servers[send.server].endpoint
            else:
                self._send(operation, operation.unanswered(send.tag, time.monotonic()))
                continue
            try:
                self._request((operation, send.tag, endpoint), message, send.timeout_s, send.data)
            except zmq.ZMQError as error:
                if send.server == 0:
                    operation.fail(ConfigError(f"cannot connect to {endpoint!r}: {error}"))
                    return
                self._send(operation, operation.unanswered(send.tag, time.monotonic()))
            except Exception as error:
                # Such as an argument that cannot be encoded: for its caller, not whoever serves the sockets.
                self._give_up(operation, error)
                return

    def _give_up(self, operation: Operation, error: Any) -> None:
        if not operation.finished:
            operation.fail(error)
            if isinstance(operation, PutBatch):
                self._send(operation, operation.abort())

    def _replied(self, asked: Asked, body: memoryview, frame: "zmq.Frame | None") -> None:
        operation, tag, endpoint = asked
        if operation is not None and operation not in self._running:
            return
        now = self._heard_at = time.monotonic()
        try:
            message = messages.decode_reply(body)
        except messages.MalformedMessage:
            if operation is not None:
                self._go_on(operation, operation.unanswered(tag, now))
            return
        if operation is None:
            self._told_of_leader(endpoint, message, tag, now)
            return
        if type(message) is Error and message.leader is not None:
            self._told_of_leader(endpoint, message, None, now)
        self._on_silence = None
        self._look_at = now + self._patience_s
        share = operation.share if type(operation) is StreamPage else None
        self._go_on(operation, operation.answered(tag, message, b"" if frame is None else frame.buffer, now))
        if share is not None:
            # There may be room for others now.
            for other in list(self._wanting):
                if other is not operation and other.share in share.line.wanting:
                    self._go_on(other, ())

    def _unanswered(self, asked: Asked, now: float) -> None:
        operation, tag, endpoint = asked
        if operation in self._running:
            if endpoint == self.balancers.asked:
                self._late(now)
            self._go_on(operation, operation.unanswered(tag, now))

    def hoped_until(self, asked: Asked) -> float:
        """As of Operation; for the table of requests."""
        operation, tag, _ = asked
        return operation.hoped_until(tag) if operation in self._running else 0.0

    def _fail(self, operations: list[Operation], error: DwsError) -> None:
        for operation in operations:
            operation.fail(error)
            self._go_on(operation, ())

    def _fail_if_lost(self, caller: Caller) -> bool:
        """A KeyboardInterrupt in the thread that was about to begin its operation leaves a caller without
        one, and so without a deadline."""
        is_lost = caller.operation not in self._running and time.monotonic() > caller.deadline + _LOST_S
        if is_lost:
            caller.fail(TimedOut("the deadline passed before the call could begin"))
        return is_lost

    def _end_calls(self) -> None:
        self.closed = True
        self.gathering.fail(DwsError(_CLOSED))
        for operation in list(self._running):
            self._give_up(operation, DwsError(_CLOSED))
            self._go_on(operation, ())

    # -- time --------------------------------------------------------------------------------

    def _wake_at(self) -> float:
        """When `_mind_time` or `_begin_gathered` has something to do."""
        return min(self._tick_at, self._look_at, self.gathering.wake_at())

    def _begin_gathered(self, now: float) -> None:
        for operation in self.gathering.due(now):
            self._begin(operation, now)

    def _mind_time(self, now: float) -> None:
        if now >= self._look_at:
            self._look_into_silence(now)
        if now >= self._tick_at:
            self._tick_all()
        if self._on_silence is not None:
            self._tell_of_silence(now, self._on_silence)

    def _tick_all(self) -> None:
        self._tick_at = inf
        try:
            # A copy: an open page that the garbage collector takes meanwhile leaves the set.
            for operation in list(self._running):
                self._go_on(operation, ())
        except BaseException:
            # Those that had not their turn yet still want it.
            self._tick_at = 0.0
            raise

    def _tell_of_silence(self, now: float, tell: Callable[[float], None]) -> None:
        for operation in list(self._running):
            if now - operation.began >= _SILENCE_S:
                self._on_silence = None
                tell(operation.ends_at - operation.began)
                return

    # -- the leader, and refusals ------------------------------------------------------------

    def _late(self, now: float) -> None:
        """The balancer has left a request unanswered, whichever other peer was heard."""
        balancers = self.balancers
        balancers.late()
        if balancers.others or balancers.addresses.named:
            # At once: the next reply for another caller would put it off.
            self._look(balancers.search(-inf, now))
            self._look_at = min(self._look_at, now)

    def _look_into_silence(self, now: float) -> None:
        """Another balancer may lead, or this key may be refused: libzmq tells of neither."""
        if all(operation.waits_for_caller for operation in list(self._running)):
            self._look_at = now + self._patience_s if self._running else inf
            return
        balancers = self.balancers
        self._look(balancers.search(self._heard_at, now))
        others = balancers.others
        # A client with others to ask hears first what they say.
        is_alone = not others or self._heard_at < self._looked_at
        self._looked_at = now
        if is_alone and now >= self._heard_at + _REFUSED_LATER_S and now >= self._refused_at:
            from dws.nodes.key_mismatch import refusal

            endpoints, key = ",".join([balancers.endpoint, *others]), self._key() if self._key else None
            self._look_for_refusal(partial(refusal, endpoints, key, _REFUSED_WITHIN_S))
            self._refused_at = time.monotonic() + _REFUSED_LATER_S
        self._patience_s = SILENT_S if others else _REFUSED_LATER_S
        is_more_to_come = others or balancers.addresses.are_coming
        self._look_at = time.monotonic() + (AGAIN_S if is_more_to_come else _REFUSED_LATER_S)

    def _look(self, looks: Sequence[tuple[str, Any]]) -> None:
        for endpoint, look in looks:
            self._request((None, look, endpoint), look, PING_S)

    def _told_of_leader(self, endpoint: str, answer: Any, look: Any, now: float) -> None:
        if left := self.balancers.told(endpoint, answer, look, now):
            self._hasten(left)
        # Also of a client that was given one balancer alone, which is another one.
        self._patience_s = SILENT_S if self.balancers.others else _REFUSED_LATER_S

    def _refused(self, error: NotAllowed | None) -> None:
        """An operation that has heard of the balancer already may have taken effect, and goes on until its
        deadline."""
        if error is not None:
            for endpoint in (self.balancers.endpoint, *self.balancers.others):
                # Its socket may have given up.
                self._drop(endpoint)
            self._fail([each for each in list(self._running) if each.began >= self._heard_at], error)


def _count(served: Counter[str], directory: Directory, sources: dict[int, int]) -> None:
    for number, pages in sources.items():
        served[directory.name(number)] += pages
