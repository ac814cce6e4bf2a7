"""A blocking client's sockets, which any number of threads may share.

It has no thread of its own, and keeps nothing for a thread between calls. Of the threads that wait, one
serves the sockets for all; the others sleep until their calls are done, or it leaves (leader and followers).
So a lone caller hands nothing over. Sockets are touched under the lock alone, which is free during waits.
The exception is a client with a `RotatingKey`: a daemon thread keeps its sockets' keys current between calls.

What lives here: sockets and waiting. What must not: what becomes of replies and silence (dispatcher.py).
"""

import os
import random
import sys
import threading
import time
import warnings
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Coroutine
from contextlib import suppress
from functools import partial
from math import inf
from queue import Empty, SimpleQueue
from typing import Any, Final

import zmq

from dws.client.operation import Directory, Operation
from dws.errors import NotAllowed
from dws.messages import encode
from dws.nodes.dispatcher import Asked, Dispatcher, Key, OnSilence, Result, Work
from dws.nodes.keys import RotatingKey
from dws.nodes.leader_search import LeaderSearch
from dws.nodes.observed import Observer, make_calls
from patterns.zeromq.calls import Calls
from patterns.zeromq.curve import Secure
from patterns.zeromq.readiness import Readiness
from patterns.zeromq.sockets import is_readable, make_context

__all__ = ["Key", "Runner", "complete"]

_LONGEST_WAIT_S: Final = 0.5
#: Replies taken from one socket before callers may use what they brought.
_REPLIES_A_ROUND: Final = 8

#: Contexts of open runners, and their sockets by way of their Readiness. What is in here the garbage
#: collector leaves alone. It takes the parts of a client that was dropped in any order, and a context that is
#: ended before its sockets are closed waits for them for ever.
_held: Final[set[tuple[Any, Readiness]]] = set()


def complete(call: Coroutine[Any, Any, Result]) -> Result:
    """The result of a coroutine that awaits only a Runner. That blocks where a loop would suspend, so one
    step is all of it."""
    try:
        call.send(None)
    except StopIteration as end:
        result: Result = end.value
        return result
    call.close()
    raise RuntimeError("a blocking call has awaited an event loop")


class Runner(Dispatcher):
    """balancer: its clients' endpoint; of several, with commas. rng: for ids. observer: told of every
    message. max_stale_s, place: as of Directory.

    One that is dropped without `close` is closed then, with a ResourceWarning, as files and sockets are.
    """

    closed = True  # until there is something to close

    def __init__(
        self,
        balancer: str,
        context: "zmq.Context[zmq.Socket[bytes]] | None",
        rng: random.Random,
        observer: Observer | None = None,
        on_silence: OnSilence = None,
        key: Key = None,
        max_stale_s: float = 0.0,
        place: str = "",
    ) -> None:
        directory = Directory(max_stale_s, place)
        balancers = LeaderSearch(balancer, directory)
        self._owns_context = context is None
        self._context = context or make_context()
        self._readiness = readiness = Readiness()
        self._bell = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        """Wakes the thread that waits on the sockets."""
        readiness.add(self._bell)
        secure: Secure | None = None if key is None else lambda socket: key().secure(socket)
        if isinstance(key, RotatingKey):
            secure = key.secure
        # Nothing in there knows this object: it would live until the garbage collector comes.
        self._calls: Calls[Asked] = make_calls(
            self._context, rng.getrandbits(63), partial(_socket_changed, readiness), observer,
            secure, readiness.used,
        )  # fmt: skip
        self._owed: Counter[str] = Counter()
        """Endpoint → replies that are awaited of it."""
        self._serving: int | None = None
        """The thread that serves the sockets."""
        self._sleeps_until = -inf
        """Of that one, unless it is awake or the bell has rung."""
        self._followers: dict[SimpleQueue[None], None] = {}
        """What each of the others sleeps on, the latest last."""
        _held.add((self._context, readiness))
        self._closing = threading.Event()
        super().__init__(balancers, directory, rng, on_silence, key)
        if isinstance(key, RotatingKey):
            arguments = (self._calls, self.lock, self._closing)
            threading.Thread(target=_drain_monitors, args=arguments, name="dws-rekey", daemon=True).start()

    def __del__(self, is_ending: Callable[[], bool] = sys.is_finalizing) -> None:
        # With the process all is freed, and this module's names may be gone by then.
        if not self.closed and not is_ending():
            try:
                text = f"unclosed client of {self.balancers.given}"
                warnings.warn(text, ResourceWarning, stacklevel=2, source=self)
            finally:
                self.close()

    def close(self) -> None:
        is_forked = os.getpid() != self._pid
        if is_forked:
            # The parent's other threads are not here, and one of them may have held it.
            self.lock, self._serving = threading.RLock(), None
        with self.lock:
            if self.closed:
                return
            self.closed = True
            if not is_forked:
                self._closing.set()
                self._end_calls()
                self._ring()
            self._calls.close()
            if self._owns_context:
                self._context.term()
            self._close_descriptors()

    def _close_descriptors(self) -> None:
        """Not while a thread may wait on them: then it does this as it leaves."""
        if self._serving is None and (self._context, self._readiness) in _held:
            _held.remove((self._context, self._readiness))
            self._readiness.close()
            os.close(self._bell)

    # -- waiting -----------------------------------------------------------------------------

    def run(self, operation: Operation) -> Any:
        return complete(self.result(operation))

    def has_company(self) -> bool:
        return self._serving is not None or bool(self._followers)

    async def offload(self, function: Callable[..., Result], *arguments: Any) -> Result:
        return function(*arguments)

    async def during(self, operation: Operation, step: Awaitable[None]) -> None:
        await step

    async def until(self, works: Collection[Work], is_over: Callable[[], bool]) -> None:
        thread = threading.get_ident()
        # The call of a signal handler, in the midst of another one.
        is_nested = self._serving == thread
        try:
            while True:
                with self.lock:
                    if is_over():
                        return
                    if self.closed:
                        self.check_usable()
                    if self._serving in (None, thread) and not is_nested:
                        self._serving = None if self._leaves_it_to_others() else thread
                if self._serving == thread:
                    self.pump()
                else:
                    self._follow(works, is_over)
        finally:
            # Before the wait for the lock, which Ctrl-C may end.
            if is_nested:
                os.eventfd_write(self._bell, 1)
            elif self._serving == thread:
                self._serving = None
            with self.lock:
                if self.closed:
                    self._close_descriptors()
                self._hand_over()

    def _leaves_it_to_others(self) -> bool:
        """The main thread does if it can: a KeyboardInterrupt there would lose their replies."""
        return bool(self._followers) and threading.current_thread() is threading.main_thread()

    def _hand_over(self) -> None:
        if self._serving is None and (followers := list(self._followers)):
            # The latest is likely to stay longest.
            followers[-1].put(None)

    def _follow(self, works: Collection[Work], is_over: Callable[[], bool]) -> None:
        """Sleep until it is over, or no thread serves the sockets. Not for long: a KeyboardInterrupt may have
        kept the other thread from telling."""
        woken: SimpleQueue[None] = SimpleQueue()
        try:
            with self.lock:
                if is_over() or (self._serving is None and not self._leaves_it_to_others()):
                    return
                self._hand_over()
                self._followers[woken] = None
                self._waiters.add(works, is_over, partial(woken.put, None))
            with suppress(Empty):
                woken.get(timeout=_LONGEST_WAIT_S)
        finally:
            # Without the lock, the wait for which Ctrl-C may end.
            self._followers.pop(woken, None)
            self._waiters.remove(works)

    def pump(self) -> None:
        """Wait for something to happen, and let the operations know. By one thread at a time."""
        with self.lock:
            if self.closed:
                return
            now = time.monotonic()
            if now > self._look_at + _LONGEST_WAIT_S:
                # The caller was elsewhere, and nobody listened: that was no silence.
                self._look_at = now + self._patience_s
            gather_at = self.gathering.wake_at() if self._has_gathered else inf
            if now >= gather_at:
                # No wait yet: that may have been the end of this thread's own call.
                self._begin_gathered(now)
                return
            expiry = self._calls.requester.wake_at()
            wake_at = self._sleeps_until = min(
                now + _LONGEST_WAIT_S, self._tick_at, self._look_at, gather_at,
                inf if expiry is None else expiry,
            )  # fmt: skip
            found = self._readiness.ask()
        found = self._readiness.listen(found, max(0.0, wake_at - now))
        with self.lock:
            self._sleeps_until = -inf
            if not self.closed:
                self._take(found)

    def _take(self, found: list[Any]) -> None:
        is_drained = True
        for source in found:
            if type(source) is int:
                os.eventfd_read(source)
            else:
                is_drained &= self._receive(source)
        now = time.monotonic()
        # Replies first, then silence: what waits in a queue is no silence.
        for _, asked in self._calls.requester.expire(now, self.hoped_until) if is_drained else ():
            self._owed[asked[2]] -= 1
            self._unanswered(asked, now)
        self._mind_time(now)

    def _receive(self, socket: Any) -> bool:
        """Take some replies; whether none is left. Each may ask for more, which may be here as soon: so
        callers must get their turn to take what arrived."""
        # Until it is seen empty. Also after many replies that nobody awaits, or a KeyboardInterrupt.
        self._readiness.used(socket)
        for _ in range(_REPLIES_A_ROUND):
            received = self._calls.receive(socket)
            if received is None:
                return True
            endpoint = received[0][2]
            self._owed[endpoint] -= 1
            self._replied(*received)
            # A socket that owes nothing need not be asked before its next request: two system calls less.
            if not self._owed[endpoint] or not is_readable(socket):
                self._readiness.seen_empty(socket)
                return True
        return False

    def _ring(self) -> None:
        if self._sleeps_until > -inf:
            self._sleeps_until = -inf
            os.eventfd_write(self._bell, 1)

    # -- for the dispatcher ------------------------------------------------------------------

    def _reschedule(self) -> None:
        if self._serving is not None and self._wake_at() < self._sleeps_until:
            self._ring()

    def _request(self, asked: Asked, message: Any, timeout_s: float, data: Any = None) -> None:
        self._owed[asked[2]] += 1
        self._calls.call(asked[2], encode(message), asked, time.monotonic() + timeout_s, data)
        # A send may take along the news of a reply, for which another thread waits.
        self._ring()

    def _hasten(self, endpoint: str) -> None:
        self._calls.requester.hasten(lambda asked: asked[2] == endpoint)

    def _drop(self, endpoint: str) -> None:
        self._calls.drop(endpoint)

    def _look_for_refusal(self, look: Callable[[], NotAllowed | None]) -> None:
        # Under the lock: nothing has come for any thread for seconds.
        self._refused(look())


def _drain_monitors(calls: Calls[Asked], lock: "threading.RLock", closing: threading.Event) -> None:
    """Serve the monitors of an idle client, whose sockets would otherwise reconnect with an expired key."""
    while not closing.wait(_LONGEST_WAIT_S):
        with lock:
            calls.drain_monitors()


def _socket_changed(readiness: Readiness, socket: Any, added: bool) -> None:
    if added:
        readiness.add(socket, is_told=True)
    else:
        readiness.remove(socket)
