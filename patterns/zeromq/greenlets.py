"""Support for programs that gevent has monkey-patched, such as locust and `gunicorn -k gevent`.

In such a program, threads are greenlets that share one operating system thread. A wait must go through
gevent's event loop, or it stops all of them. gevent is imported only if the program already uses it.
"""

import os
import select
import sys
from types import ModuleType
from typing import Any, Final

#: The event mask with which gevent's loop watches for readability.
_READ: Final = 1
_PARKED_S: Final = 86_400


def threads_are_greenlets() -> bool:
    """Return True if gevent has patched the `threading` module."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


def unpatched(module: ModuleType, name: str) -> Any:
    """Return a module's own attribute, even if gevent has removed it. Raises AttributeError."""
    monkey = sys.modules.get("gevent.monkey")
    return getattr(module, name) if monkey is None else monkey.get_original(module.__name__, name)


def make_epoll() -> Any:
    """Return a new `select.epoll`, even if gevent has removed it. Raises AttributeError except on Linux."""
    return unpatched(select, "epoll")()


def wait_cooperatively(descriptor: int, timeout_s: float) -> None:
    """Let other greenlets run until the descriptor is readable or the timeout has passed."""
    import gevent

    pid = os.getpid()
    if timeout_s > 0:
        with gevent.Timeout(timeout_s, False), gevent.get_hub().loop.io(descriptor, _READ) as readable:
            gevent.get_hub().wait(readable)
    else:
        # Yield anyway, so that a steady flow of messages cannot starve other greenlets.
        gevent.sleep(0)
    park_if_forked(pid)


def park_if_forked(pid: int) -> None:
    """Block this greenlet forever, unless it still runs in the process `pid`."""
    # A fork copies waiting greenlets, unlike threads. The copies must never use the parent's sockets.
    while os.getpid() != pid:
        import gevent

        gevent.sleep(_PARKED_S)
