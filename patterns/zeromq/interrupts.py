"""How a program ends when it is told to: by SIGINT, SIGTERM or SIGHUP, at any moment, once or again.

What lives here: what a signal does to a program, and the last resort. What must not: what a program does
when it has heard it. Only a program takes signals, by `begin`, its first line; a library never does.

A signal finds a program in one of three states:

- since `begin`: it ends there and then. What it has started is killed, `leftovers` are undone.
- within `raised`: a KeyboardInterrupt in the main thread, wherever that is. For commands that hold nothing
  which could be left half made. Python drops an exception that comes in a `__del__` or a callback of the
  garbage collector's; then the last resort ends them.
- within `noted`: nothing but a note. The program looks at it, by `check`, `sleep` or `wait`, where nothing
  is half made, and ends in order. No other line of it can be interrupted.

The last resort: a program that has not ended in time, or is signalled again, ends there and then as well. A
thread sees to that. It hears of signals by a pipe (signal.set_wakeup_fd), so it needs nothing of the main
thread, which may wait for a lock, a disk or a peer for ever.

The exit code is always INTERRUPTED.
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

if TYPE_CHECKING:
    from pathlib import Path  # the less is loaded before `begin`, the better

SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
INTERRUPTED: Final = 130

#: What `noted` gives a program to end in order: longer than it waits for processes that do not stop.
IN_ORDER_S: Final = 40.0
#: … and `raised`.
RAISED_S: Final = 5.0
#: Signals that come together are one: timeout(1), a shell and a closed terminal send them twice.
_TOGETHER_S: Final = 0.5
_KILLED_WITHIN_S: Final = 5.0
_ROUNDS: Final = 3
_LOOK_EVERY_S: Final = 0.05
#: Written to the last resort's pipe, beside the numbers of signals.
_NOT_NEEDED: Final = 0

_Handlers = dict[signal.Signals, Any]


class _Program:
    """This process. says: its line when it is ended; None: signals are not ours to take."""

    def __init__(self) -> None:
        self.says: str | None = None
        self.is_noting = False
        self.is_noted = False
        self.is_ending = False


_program: Final = _Program()

#: Called when the program is ended there and then, the last one first. What is undone in order is taken out.
#: These may be called at any moment, from any thread, and must wait for nobody: no locks.
leftovers: Final[list[Callable[[], object]]] = []


def begin(says: str = "") -> None:
    """Take signals, from now on. says: what standard error gets when one ends the program."""
    _program.says = says
    take(lambda _number, _frame: end_now())


def take(handler: Callable[[int, FrameType | None], object]) -> None:
    """Have this called, in the main thread, for each signal that is to end the program."""
    for number in SIGNALS:
        # nohup(1) has a program outlive its terminal. But a shell's background job ignores SIGINT, too, and
        # whoever sends one wants it to end.
        if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, handler)


def leave(code: int) -> NoReturn:
    """A program's last line. One that was interrupted does not wait for threads that it had to leave."""
    if code != INTERRUPTED:
        sys.exit(code)
    for stream in (sys.stdout, sys.stderr):
        try:
            stream.flush()
        except (OSError, ValueError):
            pass  # nobody reads it any more
    os._exit(code)


def end_now() -> NoReturn:
    """End this process and all below it, whatever they do."""
    _program.is_ending = True
    _hush()
    for _ in range(_ROUNDS):
        _kill_below()
        for undo in reversed(leftovers.copy()):
            try:
                undo()
            except Exception as error:  # the others are to be undone all the same
                os.write(2, f"{error!r}\n".encode())
        # Other threads of ours go on meanwhile, and one may have been about to start a process.
        if not _below(os.getpid()):
            break
    if _program.says:
        os.write(2, f"{_program.says}\n".encode())
    os._exit(INTERRUPTED)


def is_ending() -> bool:
    """Whether `end_now` is at work: a supervisor then restarts nothing."""
    return _program.is_ending


# -- noted ------------------------------------------------------------------------------------


@contextmanager
def noted(in_order_s: float = IN_ORDER_S) -> Iterator[None]:
    """Within, signals are only noted. Where nobody did `begin`, a second one does what it did before.

    Does nothing within itself, and in other threads: signals are the main thread's.
    """
    if _program.is_noting or threading.current_thread() is not threading.main_thread():
        yield
        return

    def note(_number: int, _frame: FrameType | None) -> None:
        _program.is_noted = True
        _hush()
        if _program.says is None:
            _give_back(before)

    before = _handlers()
    with _last_resort(in_order_s):
        _program.is_noting = True
        try:
            take(note)
            yield
        finally:
            _give_back(before)
            _program.is_noting = _program.is_noted = False


def is_noted() -> bool:
    """Whether a signal has come within `noted`."""
    return _program.is_noted


def wait(seconds: float) -> bool:
    """Sleep, until a signal is noted; whether one is."""
    until = time.monotonic() + seconds
    while not _program.is_noted and (left_s := until - time.monotonic()) > 0:
        time.sleep(min(left_s, _LOOK_EVERY_S))
    return _program.is_noted


def check() -> None:
    """A point where the main thread may be interrupted: KeyboardInterrupt within `noted`, if one is noted."""
    if _program.is_noted and threading.current_thread() is threading.main_thread():
        raise KeyboardInterrupt


def sleep(seconds: float) -> None:
    """As time.sleep, with a `check` before it and after."""
    check()
    wait(seconds)
    check()


# -- raised -----------------------------------------------------------------------------------


@contextmanager
def raised(in_order_s: float = RAISED_S) -> Iterator[None]:
    """Within, the first signal raises KeyboardInterrupt. Where nobody did `begin` nothing is changed."""
    if _program.says is None:
        yield
        return
    was_raised = False

    def interrupt(_number: int, _frame: FrameType | None) -> None:
        nonlocal was_raised
        if not was_raised:
            was_raised = True
            _hush()
            raise KeyboardInterrupt

    before = _handlers()
    with _last_resort(in_order_s):
        take(interrupt)
        try:
            yield
        finally:
            _give_back(before)


# -- directories --------------------------------------------------------------------------------


@contextmanager
def scratch(prefix: str, parent: "Path | None" = None) -> "Iterator[Path]":
    """A temporary directory that is gone at the end, whichever end that is."""
    import shutil
    from pathlib import Path
    from tempfile import gettempdir

    # Known before it is made: between the two may be a signal.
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


# -- the last resort ------------------------------------------------------------------------------


@contextmanager
def _last_resort(in_order_s: float) -> Iterator[None]:
    """Within, and once there was a signal also after it: end the program if it does not end by itself."""
    if _program.says is None:
        yield
        return
    read, write = os.pipe()
    os.set_blocking(write, False)
    threading.Thread(target=_see_to_the_end, args=(read, write, in_order_s), daemon=True).start()
    before = signal.set_wakeup_fd(write, warn_on_full_buffer=False)
    try:
        yield
    finally:
        signal.set_wakeup_fd(before)
        os.write(write, bytes([_NOT_NEEDED]))


def _see_to_the_end(read: int, write: int, in_order_s: float) -> None:
    """The thread. Once it was told of a signal nothing but the end of the process ends it."""
    if os.read(read, 1) == bytes([_NOT_NEEDED]):
        os.close(read)
        os.close(write)
        return
    time.sleep(_TOGETHER_S)
    if select.select([read], [], [], 0)[0]:
        os.read(read, 1 << 16)
    until = time.monotonic() + in_order_s
    while (left_s := until - time.monotonic()) > 0:
        if select.select([read], [], [], left_s)[0] and os.read(read, 1) != bytes([_NOT_NEEDED]):
            break
    end_now()


def _handlers() -> _Handlers:
    return {number: signal.getsignal(number) for number in SIGNALS}


def _hush() -> None:
    """What is said from now on to a terminal that was closed goes nowhere: it would be an error in the midst
    of the end."""
    poll = select.poll()
    for fd in (1, 2):
        poll.register(fd, 0)
    for fd, _ in poll.poll(0):  # of no event but that nobody is there
        nowhere = os.open(os.devnull, os.O_WRONLY)
        os.dup2(nowhere, fd)
        os.close(nowhere)


def _give_back(before: _Handlers) -> None:
    for number, handler in before.items():
        signal.signal(number, handler)


def _kill_below() -> None:
    """SIGKILL to all that this process has started, and what those have, until none is left."""
    give_up = time.monotonic() + _KILLED_WITHIN_S
    while (found := _below(os.getpid())) and time.monotonic() < give_up:
        for pid in found:
            try:
                os.kill(pid, signal.SIGKILL)
            except OSError:
                pass  # it has ended, or is another user's
        time.sleep(0.005)


def _below(root: int) -> list[int]:
    """Descendants that live, parents first: none is started again by one that was to live on."""
    children: dict[int, list[int]] = {}
    for name in os.listdir("/proc"):
        if name.isdigit():
            try:
                with open(f"/proc/{name}/stat", "rb") as file:
                    status = file.read()
            except OSError:
                continue  # it has ended
            state, parent = status[status.rindex(b")") + 1 :].split(maxsplit=2)[:2]
            if state not in b"ZX":
                children.setdefault(int(parent), []).append(int(name))
    found = list(children.get(root, []))
    for pid in found:  # which grows meanwhile
        found += children.get(pid, [])
    return found
