"""Network namespaces of Linux: making one, and being in it for a while.

What lives here: both, which take root. What must not: what connects them (lan.py, line_faults.py).

None has a name or a file outside: the kernel removes it when its descriptor is closed and the last process in
it has ended.
"""

import ctypes
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from loadgen.drill.links import NotPossible

_OWN: Final = "/proc/thread-self/ns/net"
_CLONE_NEWNET: Final = 0x40000000
_libc: Final = ctypes.CDLL(None, use_errno=True)


def new() -> int:
    """The descriptor of a new one, with loopback up; this thread stays where it is. Raises NotPossible."""
    with open(_OWN, "rb") as outside:
        if _libc.unshare(_CLONE_NEWNET):
            raise NotPossible(f"creating network namespaces requires root: {os.strerror(ctypes.get_errno())}")
        try:
            ip("link", "set", "lo", "up")
            return os.open(_OWN, os.O_RDONLY)
        finally:
            _enter(outside.fileno())


def _enter(namespace: int) -> None:
    """From now on this thread is there, and so is what it starts."""
    if _libc.setns(namespace, _CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "cannot enter the network namespace")


@contextmanager
def within(namespace: int) -> Iterator[None]:
    """This thread is there, until it leaves."""
    with open(_OWN, "rb") as outside:
        _enter(namespace)
        try:
            yield
        finally:
            _enter(outside.fileno())


@contextmanager
def isolated() -> Iterator[int]:
    """Move this thread into a new namespace, and yield its descriptor. Raises NotPossible."""
    namespace = new()
    try:
        with within(namespace):
            yield namespace
    finally:
        os.close(namespace)


def ip(*arguments: str) -> None:
    """The program. Raises NotPossible with its words."""
    try:
        done = subprocess.run(["ip", *arguments], capture_output=True, text=True, check=False)
    except FileNotFoundError:
        raise NotPossible("the `ip` command was not found (on Debian: apt install iproute2)") from None
    if done.returncode:
        raise NotPossible(f"ip {' '.join(arguments)}: {done.stderr.strip()}")
