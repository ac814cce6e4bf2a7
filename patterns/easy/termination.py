"""Makes SIGTERM drain the running servers, workers and publishers before it ends the process.

The process still ends by that signal, and a second SIGTERM ends it at once. The handler is installed only
while such an object runs, and only if the program has no handler of its own.
"""

import os
import signal
import sys
import threading
import time
from concurrent.futures import wait
from types import FrameType
from typing import Final, NamedTuple, NoReturn

from patterns.easy.loops import BaseLoop
from patterns.zeromq.greenlets import threads_are_greenlets

#: Signals within this interval count as one, because timeout(1) and some launchers send a signal twice.
TOGETHER_S: Final = 0.1
#: How long the process waits, beyond the grace period, for an event loop that is blocked.
_BLOCKED_S: Final = 1.0


class _Entry(NamedTuple):
    grace_s: float
    runs_handlers: bool


class _Termination:
    """The handler of SIGTERM, and the event loops that it drains."""

    def __init__(self) -> None:
        self._loops: dict[BaseLoop, _Entry] = {}
        self._has_begun = False

    def __call__(self, _number: int, _frame: FrameType | None) -> None:
        if self._has_begun:
            return
        self._has_begun = True
        # The main thread must continue, because it may be running a call or an asyncio loop.
        threading.Thread(target=self._drain, name="drain-on-sigterm").start()
        time.sleep(TOGETHER_S)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)

    def watch(self, loop: BaseLoop, grace_s: float, *, runs_handlers: bool) -> None:
        """Drain `loop` on SIGTERM. Loops that run handlers go first, because handlers may use the others."""
        self._loops[loop] = _Entry(grace_s, runs_handlers)
        loop.released.add_done_callback(lambda _released: self._loops.pop(loop, None))
        # Under gevent, a signal handler cannot start a thread.
        if not self._has_begun and not threads_are_greenlets() and _may_replace(signal.SIG_DFL):
            signal.signal(signal.SIGTERM, self)

    def settle(self) -> None:
        """If no loop is running, restore the default handler, and let a pending SIGTERM take effect."""
        if not any(loop.is_running for loop in self._loops.copy()):
            if self._has_begun:
                _end_process()
            if _may_replace(self):
                signal.signal(signal.SIGTERM, signal.SIG_DFL)

    def forget_parent(self) -> None:
        self._loops, self._has_begun = {}, False
        self.settle()

    def _drain(self) -> None:
        began = time.monotonic()
        try:
            for runs_handlers in (True, False):
                left_s = {
                    loop: began + entry.grace_s - time.monotonic()
                    for loop, entry in self._loops.copy().items()
                    if entry.runs_handlers == runs_handlers
                }
                for loop, grace_s in left_s.items():
                    loop.begin_closing(grace_s)
                wait([loop.released for loop in left_s], max([0.0, *left_s.values()]) + _BLOCKED_S)
        finally:
            _end_process()


def _may_replace(handler: object) -> bool:
    is_main_thread = threading.current_thread() is threading.main_thread()
    return is_main_thread and signal.getsignal(signal.SIGTERM) == handler


def _end_process() -> NoReturn:
    give_up = time.monotonic() + _BLOCKED_S
    while signal.getsignal(signal.SIGTERM) is TERMINATION and time.monotonic() < give_up:
        time.sleep(TOGETHER_S / 10)
    signal.raise_signal(signal.SIGTERM)
    os._exit(128 + signal.SIGTERM)  # the first process of a container ignores the signal


TERMINATION: Final = _Termination()
if sys.platform != "win32":
    os.register_at_fork(after_in_child=TERMINATION.forget_parent)
