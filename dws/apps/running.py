"""Executors that run an app's requests in threads or asyncio tasks, and detect a stuck app."""

import sys
import threading
import time
import traceback
from collections.abc import Callable
from queue import SimpleQueue
from typing import Final, Protocol

from dws.apps.exchange import Exchange


class Running(Protocol):
    """Runs an app's requests. The node's loop calls these methods, so none of them may block."""

    @property
    def begin(self) -> Callable[[Exchange], None]: ...

    def lost(self) -> int:
        """Return the number of abandoned requests that the app is still processing."""

    def is_stuck(self, now: float, late_s: float) -> bool:
        """Return True if the app has been unable to start any request for `timeout_s`."""

    def where(self, exchange: Exchange) -> str:
        """Return a log suffix that shows what the app is doing for a request, or "" if that is unknown."""


class Calling(Protocol):
    """Calls the app for one request, in one of the app's threads."""

    def answer(self, exchange: Exchange) -> None:
        """Run the app and send its response. Never raises."""


class Threads:
    """A thread pool for WSGI requests. It uses daemon threads, so that a hung app cannot block exit."""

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
            # Drop the references, so that an idle thread does not keep the last request in memory.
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
        """Schedule `call` on the app's event loop."""


class Tasks:
    """An executor for ASGI requests. The app counts as stuck while one task blocks the event loop."""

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
