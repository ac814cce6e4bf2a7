"""Shutdown on SIGINT, SIGTERM or SIGHUP, at any point in a program and also on repeated signals.

A program calls `begin` first to install the handlers. Libraries must not call it. There are three modes:

- By default the process kills its descendants, runs the `leftovers` callbacks and exits immediately.
- Inside `raised`, the main thread gets a KeyboardInterrupt wherever it is. Use this for commands that cannot
  leave anything half finished. Python discards exceptions raised in `__del__` or in a garbage collector
  callback; in that case the watchdog ends the process.
- Inside `noted`, a signal only sets a flag. The program tests the flag at safe points with `check`, `sleep`
  or `wait`, and then shuts down gracefully. No other code is interrupted.

A watchdog thread forces an immediate exit if the shutdown takes too long or another signal arrives. It learns
of signals through a socket (signal.set_wakeup_fd), so it works even if the main thread is blocked forever on
a lock, a disk or a peer. The exit code is always INTERRUPTED. Descendants are killed only on Linux.
"""

import os
import select
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import TYPE_CHECKING, Any, Final, NoReturn

from patterns.zeromq.portable import STOP_SIGNALS

if TYPE_CHECKING:
    from pathlib import Path  # keep imports before `begin` to a minimum
    from socket import socket

SIGNALS: Final = STOP_SIGNALS
INTERRUPTED: Final = 130

#: Grace period for shutdown inside `noted`. It exceeds the time that programs wait for their child processes.
IN_ORDER_S: Final = 40.0
#: Grace period for shutdown inside `raised`.
RAISED_S: Final = 5.0
#: Signals within this interval count as one: timeout(1), shells and closing terminals send a signal twice.
_TOGETHER_S: Final = 0.5
_KILLED_WITHIN_S: Final = 5.0
_ROUNDS: Final = 3
_POLL_INTERVAL_S: Final = 0.05
#: Written to the watchdog's socket to cancel the watchdog. No signal has this number.
_CANCEL_WATCHDOG: Final = 0

_Handlers = dict[signal.Signals, Any]


class _Program:
    """The signal-handling state of this process."""

    def __init__(self) -> None:
        # The message printed on a forced exit, or None until `begin` has installed the handlers.
        self.says: str | None = None
        self.is_noting = False
        self.is_noted = False
        self.is_ending = False


_program: Final = _Program()

#: Cleanup callbacks for a forced exit, run in reverse order. Remove a callback once its cleanup has been done
#: normally. Callbacks may run at any time and in any thread, so they must not block or take locks.
leftovers: Final[list[Callable[[], object]]] = []


def begin(says: str = "") -> None:
    """Make SIGINT, SIGTERM and SIGHUP exit the process at once, printing the message `says` to stderr."""
    _program.says = says
    reset()


def reset() -> None:
    """Restore this module's default handler, which exits the process on SIGINT, SIGTERM or SIGHUP."""
    take(lambda _number, _frame: end_now())


def take(handler: Callable[[int, FrameType | None], object]) -> None:
    """Install `handler` for SIGINT, SIGTERM and SIGHUP. Python calls it in the main thread."""
    for number in SIGNALS:
        # Leave SIGHUP ignored under nohup(1). A shell's background jobs also start with SIGINT ignored, but
        # an explicit SIGINT should still stop them.
        if number.name != "SIGHUP" or signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, handler)


def leave(code: int) -> NoReturn:
    """Exit with `code`. If the program was interrupted, do not wait for threads that are still running."""
    if code != INTERRUPTED:
        sys.exit(code)
    exit_at_once(code)


def exit_at_once(code: int) -> NoReturn:
    """Flush the standard streams and exit, without waiting for threads or freeing any object."""
    for stream in (sys.stdout, sys.stderr):
        try:
            stream.flush()
        except (OSError, ValueError):
            pass  # the stream is closed or has no reader
    os._exit(code)


def end_now() -> NoReturn:
    """Kill all descendant processes, run the cleanup callbacks and exit immediately."""
    _program.is_ending = True
    _silence_closed_streams()
    for _ in range(_ROUNDS):
        _kill_descendants()
        for undo in reversed(leftovers.copy()):
            try:
                undo()
            except Exception as error:  # the remaining callbacks must still run
                os.write(2, f"{error!r}\n".encode())
        # Other threads are still running, and one of them may just have started a process.
        if not _descendants(os.getpid()):
            break
    if _program.says:
        os.write(2, f"{_program.says}\n".encode())
    os._exit(INTERRUPTED)


def is_ending() -> bool:
    """Return True while this process kills its children to exit, so that no supervisor restarts them."""
    return _program.is_ending


@contextmanager
def noted(in_order_s: float = IN_ORDER_S) -> Iterator[None]:
    """Make shutdown signals only set a flag inside this context, so that the program can stop gracefully.

    The context installs its own signal handler. In a program that has not called `begin`, the first signal
    also restores the previous handler, which then gets any second signal. The context has no effect when
    nested or outside the main thread.
    """
    if _program.is_noting or threading.current_thread() is not threading.main_thread():
        yield
        return

    def note(_number: int, _frame: FrameType | None) -> None:
        _program.is_noted = True
        _silence_closed_streams()
        if _program.says is None:
            _restore_handlers(before)

    before = _handlers()
    with _watchdog(in_order_s):
        _program.is_noting = True
        try:
            take(note)
            yield
        finally:
            _restore_handlers(before)
            _program.is_noting = _program.is_noted = False


def is_noted() -> bool:
    """Return True if a signal has requested a graceful shutdown. `with noted()` enables such requests."""
    return _program.is_noted


def wait(seconds: float) -> bool:
    """Sleep for `seconds`, or until a signal requests a graceful shutdown. Return True if one has."""
    until = time.monotonic() + seconds
    while not _program.is_noted and (left_s := until - time.monotonic()) > 0:
        time.sleep(min(left_s, _POLL_INTERVAL_S))
    return _program.is_noted


def check() -> None:
    """Raise KeyboardInterrupt if a signal has requested a graceful shutdown and this is the main thread."""
    if _program.is_noted and threading.current_thread() is threading.main_thread():
        raise KeyboardInterrupt


def sleep(seconds: float) -> None:
    """Sleep like time.sleep. In the main thread, raise KeyboardInterrupt on a graceful shutdown request."""
    check()
    wait(seconds)
    check()


@contextmanager
def raised(in_order_s: float = RAISED_S) -> Iterator[None]:
    """Make the first SIGINT, SIGTERM or SIGHUP raise KeyboardInterrupt inside this context.

    The context has no effect unless this module's signal handlers were installed with `begin`.
    """
    if _program.says is None:
        yield
        return
    was_raised = False

    def interrupt(_number: int, _frame: FrameType | None) -> None:
        nonlocal was_raised
        if not was_raised:
            was_raised = True
            _silence_closed_streams()
            raise KeyboardInterrupt

    before = _handlers()
    with _watchdog(in_order_s):
        take(interrupt)
        try:
            yield
        finally:
            _restore_handlers(before)


@contextmanager
def scratch(prefix: str, parent: "Path | None" = None) -> "Iterator[Path]":
    """Yield a temporary directory that is removed afterwards, even on a forced exit."""
    import shutil
    from pathlib import Path
    from tempfile import gettempdir

    # Register the cleanup before creating the directory, because a signal may arrive in between.
    path = Path(parent or gettempdir()) / f"{prefix}{os.urandom(4).hex()}"

    def remove() -> None:
        shutil.rmtree(path, ignore_errors=True)

    leftovers.append(remove)
    try:
        path.mkdir(mode=0o700)
        yield path
    finally:
        remove()
        leftovers.remove(remove)


@contextmanager
def _watchdog(in_order_s: float) -> Iterator[None]:
    """Run a watchdog thread that forces an exit if the program does not stop in time after a signal.

    Once a signal has arrived, the watchdog stays active after the context exits.
    """
    if _program.says is None:
        yield
        return
    from socket import socketpair

    read, write = socketpair()
    read.setblocking(True)  # even if the program has set a default timeout
    write.setblocking(False)
    threading.Thread(target=_run_watchdog, args=(read, write, in_order_s), daemon=True).start()
    before = signal.set_wakeup_fd(write.fileno(), warn_on_full_buffer=False)
    try:
        yield
    finally:
        signal.set_wakeup_fd(before)
        write.send(bytes([_CANCEL_WATCHDOG]))


def _run_watchdog(read: "socket", write: "socket", in_order_s: float) -> None:
    """Wait for a signal, then force an exit after the grace period or on a second signal."""
    if read.recv(1) == bytes([_CANCEL_WATCHDOG]):
        read.close()
        write.close()
        return
    time.sleep(_TOGETHER_S)
    if select.select([read], [], [], 0)[0]:
        read.recv(1 << 16)
    until = time.monotonic() + in_order_s
    while (left_s := until - time.monotonic()) > 0:
        if select.select([read], [], [], left_s)[0] and read.recv(1) != bytes([_CANCEL_WATCHDOG]):
            break
    end_now()


def _handlers() -> _Handlers:
    return {number: signal.getsignal(number) for number in SIGNALS}


def _silence_closed_streams() -> None:
    """Redirect stdout and stderr to /dev/null if their reader is gone, so that writes cannot fail."""
    if sys.platform != "linux":
        return  # Windows has no poll, and that of macOS reports an error for every terminal
    poll = select.poll()
    for fd in (1, 2):
        poll.register(fd, 0)
    for fd, _ in poll.poll(0):  # an empty event mask reports only hangups and errors
        nowhere = os.open(os.devnull, os.O_WRONLY)
        os.dup2(nowhere, fd)
        os.close(nowhere)


def _restore_handlers(before: _Handlers) -> None:
    for number, handler in before.items():
        signal.signal(number, handler)


def _kill_descendants() -> None:
    """Send SIGKILL to all descendant processes, repeating until none is left or the timeout passes."""
    if sys.platform != "linux":
        return
    give_up = time.monotonic() + _KILLED_WITHIN_S
    while (found := _descendants(os.getpid())) and time.monotonic() < give_up:
        for pid in found:
            try:
                os.kill(pid, signal.SIGKILL)
            except OSError:
                pass  # the process has exited, or belongs to another user
        time.sleep(0.005)


def _descendants(root: int) -> list[int]:
    """Return the pids of live descendants, parents first, so that no parent can restart a killed child."""
    if sys.platform != "linux":
        return []
    children: dict[int, list[int]] = {}
    for name in os.listdir("/proc"):
        if name.isdigit():
            try:
                with open(f"/proc/{name}/stat", "rb") as file:
                    status = file.read()
            except OSError:
                continue  # the process has exited
            state, parent = status[status.rindex(b")") + 1 :].split(maxsplit=2)[:2]
            if state not in b"ZX":
                children.setdefault(int(parent), []).append(int(name))
    found = list(children.get(root, []))
    for pid in found:  # breadth first: the list grows during the loop
        found += children.get(pid, [])
    return found
