"""Wakes the main thread from a blocking system call, so that it handles a pending signal or exception.

CPython runs signal handlers in the main thread, between bytecodes. A signal that arrives just before that
thread enters a system call does not interrupt the call, so its handler would wait until the call returns. A
background thread therefore sends a harmless signal until the main thread has run a handler.

Windows has no such signal, so there a system call always runs to its end.
"""

import os
import signal
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from types import FrameType
from typing import Final

from patterns.zeromq.greenlets import threads_are_greenlets

#: This signal is ignored by default, and programs rarely use it. It is 0 on Windows.
_WAKE_SIGNAL: Final[int] = getattr(signal, "SIGURG", 0)
_REPEAT_S: Final = 0.05
#: Requests to the background thread. Its socket also gets signal numbers, which differ from these.
_WAKE: Final = 255
_END: Final = 0


class _Waker:
    """The handler of the wake signal, and the thread that sends that signal."""

    def __init__(self) -> None:
        self._is_awake = False
        self._reader, self._writer = socket.socketpair()
        self._writer.setblocking(False)
        self._reader.setblocking(True)
        self.write_fd = self._writer.fileno()
        self._thread = threading.Thread(target=self._run, name="wake-main-thread", daemon=True)
        self._thread.start()

    def __call__(self, _number: int, _frame: FrameType | None) -> None:
        self._is_awake = True

    def request(self, request: int) -> None:
        with suppress(OSError):  # the waker was closed just now
            self._writer.send(bytes([request]))

    def close(self) -> None:
        self.request(_END)
        self._thread.join()
        self._writer.close()
        self._reader.close()

    def _run(self) -> None:
        while _END not in (received := self._reader.recv(512)):
            self._is_awake = {_WAKE, signal.SIGTERM, signal.SIGINT}.isdisjoint(received)
            while not self._is_awake and signal.getsignal(_WAKE_SIGNAL) is self:
                os.kill(os.getpid(), _WAKE_SIGNAL)
                time.sleep(_REPEAT_S)


def wake_main_thread() -> None:
    """Make the main thread run Python code soon, if it is inside `wakeable_main_thread`."""
    if _WAKE_SIGNAL and isinstance(waker := signal.getsignal(_WAKE_SIGNAL), _Waker):
        waker.request(_WAKE)


@contextmanager
def wakeable_main_thread() -> Iterator[None]:
    """Let SIGTERM, SIGINT and `wake_main_thread` reliably interrupt the system calls of the main thread."""
    if not _WAKE_SIGNAL or threads_are_greenlets() or signal.getsignal(_WAKE_SIGNAL) != signal.SIG_DFL:
        yield
        return
    waker = _Waker()
    signal.signal(_WAKE_SIGNAL, waker)
    _replace_wakeup_fd(-1, waker.write_fd)
    try:
        yield
    finally:
        _replace_wakeup_fd(waker.write_fd, -1)
        signal.signal(_WAKE_SIGNAL, signal.SIG_DFL)
        waker.close()


def _replace_wakeup_fd(expected: int, new: int) -> None:
    """Set the descriptor that is notified of signals, unless other code, such as asyncio, has set its own."""
    if (previous := signal.set_wakeup_fd(new, warn_on_full_buffer=False)) != expected:
        signal.set_wakeup_fd(previous)
