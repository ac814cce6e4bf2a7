"""Threads that run an app.

What lives here: which thread has which request, and whether one is left. What must not: how an app is called
(wsgi.py, asgi.py).
"""

import sys
import threading
import time
import traceback
from collections.abc import Callable
from queue import SimpleQueue
from typing import Final, Protocol

from dws.apps.exchange import Exchange


class Running(Protocol):
    """An app at work. Called by the node's loop: nothing of it waits."""

    @property
    def begin(self) -> Callable[[Exchange], None]: ...

    def lost(self) -> int:
        """Requests that the app works on though nobody waits for them."""

    def is_stuck(self, now: float, late_s: float) -> bool:
        """Whether nothing can begin, and has not been able to for so long."""

    def where(self, exchange: Exchange) -> str:
        """What the app does for a request, for the log; empty if that is not known."""


class Calling(Protocol):
    """How an app is called, by one of its threads."""

    def answer(self, exchange: Exchange) -> None:
        """Never raises."""


class Threads:
    """Each request has a thread for itself. They are daemons: an app that never returns must not keep the
    process."""

    def __init__(self, calling: Calling, threads: int) -> None:
        self._calling = calling
        self._waiting: SimpleQueue[Exchange] = SimpleQueue()
        self.begin = self._waiting.put
        self._at_work: Final[dict[int, tuple[Exchange, float]]] = {}
        self._threads = threads
        for number in range(threads):
            threading.Thread(target=self._work, name=f"app-{number}", daemon=True).start()

    def _work(self) -> None:
        me, at_work, take, answer = (
            threading.get_ident(),
            self._at_work,
            self._waiting.get,
            self._calling.answer,
        )
        while True:
            exchange = take()
            if exchange.is_gone:
                continue
            at_work[me] = exchange, time.monotonic()
            answer(exchange)
            # Without a reference to the request that was answered last, and to all of its app's.
            del at_work[me], exchange

    def lost(self) -> int:
        return sum(exchange.is_gone for exchange, _ in list(self._at_work.values()))

    def is_stuck(self, now: float, late_s: float) -> bool:
        at_work = list(self._at_work.values())
        return len(at_work) == self._threads and all(
            exchange.is_gone and now - max(since, exchange.moved_at) >= late_s for exchange, since in at_work
        )

    def where(self, exchange: Exchange) -> str:
        ident = next((me for me, (each, _) in list(self._at_work.items()) if each is exchange), None)
        frame = sys._current_frames().get(ident) if ident is not None else None
        if frame is None:
            return "; it has waited for a thread"
        return "; it is here:\n" + "".join(traceback.format_stack(frame)).rstrip()


class Loop(Protocol):
    """An app whose requests are tasks of its own event loop (asgi.py)."""

    def begin(self, exchange: Exchange) -> None: ...

    def soon(self, call: Callable[[], None]) -> None:
        """Have this called by the loop."""


class Tasks:
    """Nothing can begin while a task keeps the loop for itself."""

    def __init__(self, loop: Loop) -> None:
        self.begin = loop.begin
        self._soon = loop.soon
        self._asked_at: float | None = None

    def lost(self) -> int:
        return 0

    def is_stuck(self, now: float, late_s: float) -> bool:
        if self._asked_at is None:
            self._asked_at = now
            self._soon(self._heard)
        return now - self._asked_at >= late_s

    def _heard(self) -> None:
        self._asked_at = None

    def where(self, exchange: Exchange) -> str:
        return ""
