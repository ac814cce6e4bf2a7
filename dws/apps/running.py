"""Executors that run an app's requests in threads or asyncio tasks, and detect a stuck app."""

import logging
import sys
import threading
import time
import traceback
from collections.abc import Callable
from itertools import count
from queue import SimpleQueue
from typing import TYPE_CHECKING, Final, Protocol

from dws.apps.exchange import AppExchange

if TYPE_CHECKING:
    from dws.apps.asgi import Asgi

_log = logging.getLogger("dws.app")

#: The event streams of a WSGI worker, each of which needs a thread.
STREAM_THREADS_MAX: Final = 1024


class Executor(Protocol):
    """Runs a hosted app's requests. The worker's socket loop calls these methods, so none may block."""

    @property
    def begin(self) -> Callable[[AppExchange], None]: ...

    def set_aside(self, exchange: AppExchange) -> bool:
        """Let an event stream continue without holding up other requests. Return False if it cannot."""

    def abandoned(self) -> int:
        """Return how many requests the app is still processing after they timed out or their client left."""

    def is_stuck(self, now: float, timeout_s: float) -> bool:
        """Return True if the app has been unable to start any request for `timeout_s`."""

    def where(self, exchange: AppExchange) -> str:
        """Return the app's stack trace or wait reason for a timed-out request's log line; "" if unknown."""


class Threads:
    """A thread pool for WSGI requests. It uses daemon threads, so that a hung app cannot block exit."""

    def __init__(self, handle: Callable[[AppExchange], None], threads: int) -> None:
        self._handle = handle  # runs the app for one request, and never raises
        self._waiting: SimpleQueue[AppExchange] = SimpleQueue()
        self.begin = self._waiting.put
        self._busy: Final[dict[int, tuple[AppExchange, float]]] = {}
        self._threads = threads
        self._aside: set[int] = set()
        """The threads that have left the pool, and end with their event streams."""
        self._lock = threading.Lock()
        self._numbers = count()
        for _ in range(threads):
            self._add_thread()

    def _add_thread(self) -> None:
        threading.Thread(target=self._work, name=f"app-{next(self._numbers)}", daemon=True).start()

    def _work(self) -> None:
        me, busy = threading.get_ident(), self._busy
        while True:
            exchange = self._waiting.get()
            if exchange.is_gone:
                continue
            busy[me] = exchange, time.monotonic()
            self._handle(exchange)
            with self._lock:
                if me in self._aside:
                    self._aside.remove(me)
                    return
                # Drop the references, so that an idle thread does not keep the last request in memory.
                del busy[me], exchange

    def set_aside(self, exchange: AppExchange) -> bool:
        with self._lock:
            if (ident := self._thread_of(exchange)) is None:
                return True
            # An app with one thread was promised that its requests never run at the same time.
            if self._threads == 1 or len(self._aside) >= STREAM_THREADS_MAX:
                return False
            try:
                self._add_thread()
            except RuntimeError as error:
                _log.warning("cannot start a thread for an event stream: %s", error)
                return False
            self._aside.add(ident)
            del self._busy[ident]
        return True

    def _thread_of(self, exchange: AppExchange) -> int | None:
        return next((me for me, (each, _) in list(self._busy.items()) if each is exchange), None)

    def abandoned(self) -> int:
        return sum(exchange.is_gone for exchange, _ in list(self._busy.values()))

    def is_stuck(self, now: float, timeout_s: float) -> bool:
        busy = list(self._busy.values())
        return len(busy) == self._threads and all(
            exchange.is_gone and now - max(since, exchange.moved_at) >= timeout_s for exchange, since in busy
        )

    def where(self, exchange: AppExchange) -> str:
        ident = self._thread_of(exchange)
        frame = sys._current_frames().get(ident) if ident is not None else None  # noqa: SLF001
        if frame is None:
            return "; the request was waiting for a free thread"
        return "; current stack:\n" + "".join(traceback.format_stack(frame)).rstrip()


class Tasks:
    """An executor for ASGI requests. The app counts as stuck while one task blocks the event loop."""

    def __init__(self, loop: "Asgi") -> None:
        self.begin = loop.begin
        self._soon = loop.soon
        self._pinged_at: float | None = None

    def set_aside(self, exchange: AppExchange) -> bool:
        return True

    def abandoned(self) -> int:
        return 0

    def is_stuck(self, now: float, timeout_s: float) -> bool:
        if self._pinged_at is None:
            self._pinged_at = now
            self._soon(self._on_pong)
        return now - self._pinged_at >= timeout_s

    def _on_pong(self) -> None:
        self._pinged_at = None

    def where(self, exchange: AppExchange) -> str:
        return ""
