"""Turns the first SIGTERM or SIGINT into a graceful shutdown of each `run` in the main thread.

A second signal has its default effect. A signal for which the program has its own handler is left alone.
"""

import asyncio
import os
import signal
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from types import FrameType
from typing import Final

from patterns.easy.main_thread import wakeable_main_thread
from patterns.easy.termination import TERMINATION, TOGETHER_S

_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)

_SignalHandler = Callable[[int, FrameType | None], object] | int | None


class _Handler:
    """The signal handler that all running servers and workers of a process share."""

    def __init__(self) -> None:
        self.stops: list[Callable[[], None]] = []
        self.first_signal: int | None = None
        self._first_signal_at = 0.0
        self._pid = os.getpid()
        self._replaced: dict[int, _SignalHandler] = {}

    def __call__(self, number: int, _frame: FrameType | None) -> None:
        now = time.monotonic()
        is_second = self.first_signal is not None and now > self._first_signal_at + TOGETHER_S
        # A process that a task has forked inherits the handler, but runs no worker.
        if is_second or os.getpid() != self._pid:
            self.uninstall()
            if signal.getsignal(number) is TERMINATION:
                signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)
        elif self.first_signal is None:
            self.first_signal, self._first_signal_at = number, now
            for stop in self.stops:
                stop()

    @classmethod
    def install(cls, signals: Iterable[int]) -> "_Handler":
        """Return this process's handler, after installing it for the signals that have their default one."""
        handler = cls()
        for installed in map(signal.getsignal, _SIGNALS):
            if isinstance(installed, cls) and installed._pid == os.getpid():
                handler = installed
            elif isinstance(installed, cls):
                installed.uninstall()
        for number in signals:
            if _is_default(signal.getsignal(number)):
                handler._replaced[number] = signal.signal(number, handler)
        return handler

    def uninstall(self) -> None:
        for number, replaced in self._replaced.items():
            if signal.getsignal(number) is self:
                signal.signal(number, replaced)


def _is_default(handler: _SignalHandler) -> bool:
    """Return True if the handler was set by the system, by Python, by `asyncio.run` or by this library."""
    if isinstance(handler, partial):
        return isinstance(getattr(handler.func, "__self__", None), asyncio.Runner)
    return handler in (signal.SIG_DFL, signal.default_int_handler, TERMINATION)


def signals_can_raise() -> bool:
    """Return True if SIGTERM or SIGINT has a handler that may raise an exception in the main thread."""
    handlers = [each for each in map(signal.getsignal, _SIGNALS) if each is not TERMINATION]
    return any(callable(each) and not isinstance(each, _Handler) for each in handlers)


@contextmanager
def stopping_on_signal(
    stop: Callable[[], None], *, then_exit: bool = False, signals: Iterable[int] = _SIGNALS
) -> Iterator[None]:
    """Call `stop` when the first signal arrives inside this context. It has no effect in other threads.

    With `then_exit`, the last such context to end raises SystemExit after SIGTERM, and passes SIGINT on to
    its default handler. An asyncio program needs this, because its other tasks would keep the process alive.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    with wakeable_main_thread():
        handler = _Handler.install(signals)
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
