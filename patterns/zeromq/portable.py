"""The system calls that clients need and that differ between Linux, macOS and Windows.

Each has one interface, which uses Linux's own call where that exists. Programs import this module before they
install their signal handlers, so it loads other modules only on demand.
"""

import os
import select
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from math import inf
from typing import TYPE_CHECKING, Final, Protocol, TypeVar

from patterns.zeromq.greenlets import make_epoll, park_if_forked, threads_are_greenlets

if TYPE_CHECKING:
    from concurrent.futures import Future

_Result = TypeVar("_Result")

#: The signals that ask a program to stop. Windows has no SIGHUP.
STOP_SIGNALS: Final[tuple[signal.Signals, ...]] = tuple(
    getattr(signal, name) for name in ("SIGINT", "SIGTERM", "SIGHUP") if hasattr(signal, name)
)
#: The longest wait for a lock or a queue, or None. On Windows, Ctrl-C takes effect only after such a wait.
SIGNAL_CHECK_S: Final[float | None] = 0.2 if sys.platform == "win32" else None
#: The value of both EPOLLIN and POLLIN.
READABLE: Final = 1


class Wakeup(Protocol):
    """A descriptor that is readable from `set` until `clear`, with which any thread can wake a poller."""

    descriptor: int

    def set(self) -> None: ...
    def clear(self) -> None: ...
    def close(self) -> None: ...


if sys.platform == "linux":

    class _EventWakeup:
        def __init__(self) -> None:
            self.descriptor = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)

        def set(self) -> None:
            os.eventfd_write(self.descriptor, 1)

        def clear(self) -> None:
            os.eventfd_read(self.descriptor)

        def close(self) -> None:
            os.close(self.descriptor)


class _SocketWakeup:
    """A Wakeup made of sockets, because Windows cannot poll a pipe."""

    def __init__(self) -> None:
        import socket

        self._reader, self._writer = socket.socketpair()
        self._reader.setblocking(False)
        self._writer.setblocking(False)
        if self._writer.family in (socket.AF_INET, socket.AF_INET6):
            self._writer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.descriptor = self._reader.fileno()

    def set(self) -> None:
        with suppress(BlockingIOError):  # the buffer is full, so the descriptor is readable
            self._writer.send(b"\0")

    def clear(self) -> None:
        with suppress(BlockingIOError):  # it is already clear
            self._reader.recv(1 << 16)

    def close(self) -> None:
        self._reader.close()
        self._writer.close()


def make_wakeup() -> Wakeup:
    if sys.platform == "linux" and hasattr(os, "eventfd"):
        return _EventWakeup()
    return _SocketWakeup()


class SelectPoller:
    """A replacement for epoll that reports readable descriptors. On Windows, it takes at most 511 sockets.

    As with epoll, other threads may register descriptors, or unregister and close them, during a poll. That
    poll then returns early.
    """

    def __init__(self) -> None:
        self._wakeup = _SocketWakeup()
        self._descriptors = frozenset({self._wakeup.descriptor})
        self._is_polling = False

    def register(self, descriptor: int, _events: int = READABLE, /) -> None:
        self._replace(self._descriptors | {descriptor})

    def unregister(self, descriptor: int, /) -> None:
        self._replace(self._descriptors - {descriptor})

    def wake(self) -> None:
        """Make the current or the next poll return at once."""
        self._wakeup.set()

    def poll(self, timeout_s: float, _at_most: int = -1, /) -> list[tuple[int, int]]:
        self._is_polling, pid = True, os.getpid()
        polled = self._descriptors
        try:
            ready = _readable(polled, timeout_s)
        except OSError:
            if polled is self._descriptors:
                raise
            ready = []  # another thread has closed a descriptor
        finally:
            self._is_polling = False
        if threads_are_greenlets():
            park_if_forked(pid)
        if self._wakeup.descriptor in ready:
            ready.remove(self._wakeup.descriptor)
            self._wakeup.clear()
        return [(descriptor, READABLE) for descriptor in ready if descriptor in self._descriptors]

    def close(self) -> None:
        self._wakeup.close()

    def _replace(self, descriptors: frozenset[int]) -> None:
        self._descriptors = descriptors
        if self._is_polling:
            self.wake()


def _readable(descriptors: frozenset[int], timeout_s: float) -> list[int]:
    # Outside Windows, select cannot take a descriptor whose number is 1,024 or more.
    if sys.platform != "win32" and hasattr(select, "poll"):
        poll = select.poll()
        for descriptor in descriptors:
            poll.register(descriptor, READABLE)
        return [descriptor for descriptor, _ in poll.poll(timeout_s * 1000)]
    return select.select(list(descriptors), [], [], timeout_s)[0]


class _Epoll(Protocol):
    def register(self, descriptor: int, events: int, /) -> None: ...
    def unregister(self, descriptor: int, /) -> None: ...
    def poll(self, timeout_s: float, at_most: int, /) -> list[tuple[int, int]]: ...
    def fileno(self) -> int: ...
    def close(self) -> None: ...


def make_poller() -> _Epoll | SelectPoller:
    try:
        epoll: _Epoll = make_epoll()
    except AttributeError:
        return SelectPoller()
    return epoll


def wait_steps(timeout_s: float | None) -> Iterator[float | None]:
    """Split a timeout, or None for no limit, into the timeouts of waits that do not hold up Ctrl-C."""
    if SIGNAL_CHECK_S is None:
        yield timeout_s
        return
    deadline = inf if timeout_s is None else time.monotonic() + timeout_s
    while (left_s := deadline - time.monotonic()) > SIGNAL_CHECK_S:
        yield SIGNAL_CHECK_S
    yield max(0.0, left_s)


def result_of(future: "Future[_Result]", timeout_s: float | None = None) -> _Result:
    """Return `future.result(timeout_s)`, in a way that Ctrl-C can interrupt."""
    if SIGNAL_CHECK_S is None:
        return future.result(timeout_s)
    for step_s in wait_steps(timeout_s):
        with suppress(TimeoutError):
            future.exception(step_s)
            break
    return future.result(0)


def read_at(descriptor: int, length: int, offset: int) -> bytes:
    """Read from a binary file at an offset. This may move the file's position, so calls must not overlap."""
    if sys.platform != "win32" and hasattr(os, "pread"):
        return os.pread(descriptor, length, offset)
    os.lseek(descriptor, offset, os.SEEK_SET)
    return os.read(descriptor, length)


def read_through(path: str | os.PathLike[str]) -> None:
    """Read a whole file, to raise the OSError that a database has reported as damage."""
    with open(path, "rb") as file:
        while file.read(1 << 20):
            pass


def lock_file(descriptor: int, *, wait: bool = False) -> None:
    """Lock a file exclusively until it is closed. Raise BlockingIOError if it is already locked.

    With `wait`, wait for the lock instead. Windows gives up after ten seconds.
    """
    if sys.platform == "win32":
        import msvcrt

        # Windows locks the bytes at the file's position, so all holders must agree on one.
        position = os.lseek(descriptor, 0, os.SEEK_CUR)
        os.lseek(descriptor, 0, os.SEEK_SET)
        try:
            msvcrt.locking(descriptor, msvcrt.LK_LOCK if wait else msvcrt.LK_NBLCK, 1)
        except OSError as error:
            raise BlockingIOError("the file is locked") from error
        finally:
            os.lseek(descriptor, position, os.SEEK_SET)
    else:
        import fcntl

        fcntl.flock(descriptor, fcntl.LOCK_EX | (0 if wait else fcntl.LOCK_NB))


def try_lock_path(descriptor: int, path: str | os.PathLike[str]) -> bool:
    """Lock an open file. Return False if it is locked, or if its last holder has removed it from `path`."""
    try:
        lock_file(descriptor)
        return os.path.samestat(os.stat(path), os.fstat(descriptor))
    except (BlockingIOError, FileNotFoundError):
        return False


def sync_path(path: str | os.PathLike[str]) -> None:
    """Fsync a file or a directory. Windows cannot sync a directory, and syncs only files open for writing."""
    if sys.platform == "win32" and os.path.isdir(path):
        return
    descriptor = os.open(path, os.O_RDWR if sys.platform == "win32" else os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def is_foreground_job(terminal: int) -> bool:
    """Return False if a shell runs this process in the background of this terminal. Raises OSError."""
    if sys.platform == "win32":
        return True
    return os.tcgetpgrp(terminal) == os.getpgrp()
