"""Turns the first SIGTERM or SIGINT into a graceful shutdown of the workers that run in the main thread.

A second signal has its default effect. A signal for which the program has its own handler is left alone.
"""

import asyncio
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from types import FrameType
from typing import Final

from patterns.easy.main_thread import wakeable_main_thread

#: Signals within this interval count as one, because timeout(1) and some launchers send a signal twice.
_TOGETHER_S: Final = 0.1
_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)

_SignalHandler = Callable[[int, FrameType | None], object] | int | None


class _Handler:
    """The signal handler that all running workers of a process share."""

    def __init__(self) -> None:
        self.stops: list[Callable[[], None]] = []
        self.first_signal: int | None = None
        self._first_signal_at = 0.0
        self._pid = os.getpid()
        self._replaced: dict[int, _SignalHandler] = {}

    def __call__(self, number: int, _frame: FrameType | None) -> None:
        now = time.monotonic()
        is_second = self.first_signal is not None and now > self._first_signal_at + _TOGETHER_S
        # A process that a task has forked inherits the handler, but runs no worker.
        if is_second or os.getpid() != self._pid:
            self.uninstall()
            signal.raise_signal(number)
        elif self.first_signal is None:
            self.first_signal, self._first_signal_at = number, now
            for stop in self.stops:
                stop()

    @classmethod
    def install(cls) -> "_Handler":
        """Return this process's handler, after installing it for the signals that have their default one."""
        for installed in map(signal.getsignal, _SIGNALS):
            if isinstance(installed, cls):
                if installed._pid == os.getpid():
                    return installed
                installed.uninstall()
        handler = cls()
        for number in _SIGNALS:
            if _is_default(signal.getsignal(number)):
                handler._replaced[number] = signal.signal(number, handler)
        return handler

    def uninstall(self) -> None:
        for number, replaced in self._replaced.items():
            if signal.getsignal(number) is self:
                signal.signal(number, replaced)


def _is_default(handler: _SignalHandler) -> bool:
    """Return True if the handler was set by the system, by Python or by `asyncio.run`."""
    if isinstance(handler, partial):
        return isinstance(getattr(handler.func, "__self__", None), asyncio.Runner)
    return handler in (signal.SIG_DFL, signal.default_int_handler)


def signals_can_raise() -> bool:
    """Return True if SIGTERM or SIGINT has a handler that may raise an exception in the main thread."""
    return any(callable(each) and not isinstance(each, _Handler) for each in map(signal.getsignal, _SIGNALS))


@contextmanager
def stopping_on_signal(stop: Callable[[], None], *, then_exit: bool = False) -> Iterator[None]:
    """Call `stop` when the first signal arrives inside this context. It has no effect in other threads.

    With `then_exit`, the last such context to end raises SystemExit after SIGTERM, and passes SIGINT on to
    its default handler. An asyncio program needs this, because its other tasks would keep the process alive.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    with wakeable_main_thread():
        handler = _Handler.install()
        handler.stops.append(stop)
        try:
            if handler.first_signal is not None:
                stop()
            yield
        finally:
            handler.stops.remove(stop)
            if not handler.stops:
                handler.uninstall()
    if then_exit and not handler.stops:
        if handler.first_signal == signal.SIGTERM:
            raise SystemExit(0)
        if handler.first_signal == signal.SIGINT:
            signal.raise_signal(signal.SIGINT)
