"""Turns the first SIGTERM or SIGINT into a graceful shutdown of the workers that run in the main thread.

A second signal has its default effect. A signal for which the program has its own handler is left alone.
"""

import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Final

from patterns.easy.main_thread import wakeable_main_thread

#: Signals within this interval count as one, because timeout(1) and some launchers send a signal twice.
_TOGETHER_S: Final = 0.1
_DEFAULT_HANDLERS: Final[dict[int, signal.Handlers | Callable[[int, FrameType | None], object]]] = {
    signal.SIGTERM: signal.SIG_DFL,
    signal.SIGINT: signal.default_int_handler,
}


class _Handler:
    """The signal handler that all running workers of a process share."""

    def __init__(self) -> None:
        self.stops: list[Callable[[], None]] = []
        self.first_signal_at: float | None = None
        self._pid = os.getpid()

    def __call__(self, number: int, _frame: FrameType | None) -> None:
        now, first_at = time.monotonic(), self.first_signal_at
        # A process that a task has forked inherits the handler, but runs no worker.
        if os.getpid() != self._pid or (first_at is not None and now > first_at + _TOGETHER_S):
            self.uninstall()
            signal.raise_signal(number)
        elif first_at is None:
            self.first_signal_at = now
            for stop in self.stops:
                stop()

    @classmethod
    def install(cls) -> "_Handler":
        """Return this process's handler, after installing it for the signals that have their default one."""
        installed = (signal.getsignal(number) for number in _DEFAULT_HANDLERS)
        handler = next((each for each in installed if isinstance(each, cls)), None)
        if handler is None or handler._pid != os.getpid():
            handler = cls()
        for number, default in _DEFAULT_HANDLERS.items():
            if isinstance(current := signal.getsignal(number), cls) or current == default:
                signal.signal(number, handler)
        return handler

    def uninstall(self) -> None:
        for number, default in _DEFAULT_HANDLERS.items():
            if signal.getsignal(number) is self:
                signal.signal(number, default)


@contextmanager
def stopping_on_signal(stop: Callable[[], None], *, then_exit: bool = False) -> Iterator[None]:
    """Call `stop` when the first signal arrives inside this context. It has no effect in other threads.

    With `then_exit`, the last such context to end after a signal raises SystemExit. An asyncio program needs
    this, because its other tasks would keep the process alive.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    with wakeable_main_thread():
        handler = _Handler.install()
        handler.stops.append(stop)
        try:
            if handler.first_signal_at is not None:
                stop()
            yield
        finally:
            handler.stops.remove(stop)
            if not handler.stops:
                handler.uninstall()
    if then_exit and handler.first_signal_at is not None and not handler.stops:
        raise SystemExit(0)
