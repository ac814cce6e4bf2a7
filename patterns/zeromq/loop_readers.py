"""`add_reader` for any asyncio event loop, including Windows' default one, which lacks that method."""

import asyncio
import threading
from collections.abc import Callable
from typing import Final

from patterns.zeromq.portable import SelectPoller

#: How soon the polling thread notices that its event loop was closed without removing the readers.
_CHECK_S: Final = 1.0


class ThreadReaders:
    """Polls sockets in a thread, and runs their callbacks in the event loop. Use it in the loop's thread.

    The thread exists only while there are readers, so nothing needs to be closed.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._callbacks: dict[int, Callable[[], object]] = {}

    def add_reader(self, descriptor: int, callback: Callable[[], object]) -> None:
        is_first = not self._callbacks
        if is_first:
            self._poller, self._handled = SelectPoller(), threading.Semaphore(0)
            self._thread = threading.Thread(target=self._run, name="loop-readers", daemon=True)
        self._callbacks[descriptor] = callback
        self._poller.register(descriptor)
        if is_first:
            self._thread.start()

    def remove_reader(self, descriptor: int) -> None:
        del self._callbacks[descriptor]
        self._poller.unregister(descriptor)
        if not self._callbacks:
            self._poller.wake()
            self._handled.release()
            self._thread.join()
            self._poller.close()

    def _run(self) -> None:
        while self._callbacks and not self._loop.is_closed():
            if not (ready := self._poller.poll(_CHECK_S)):
                continue
            try:
                self._loop.call_soon_threadsafe(self._dispatch, ready, self._handled)
            except RuntimeError:
                return  # the loop was closed just now
            # The sockets stay readable until their callbacks have run, so polling earlier would spin.
            while not (self._handled.acquire(timeout=_CHECK_S) or self._loop.is_closed()):
                pass

    def _dispatch(self, ready: list[tuple[int, int]], handled: threading.Semaphore) -> None:
        try:
            for descriptor, _ in ready:
                if (callback := self._callbacks.get(descriptor)) is not None:
                    callback()
        finally:
            handled.release()


def readers_of(loop: asyncio.AbstractEventLoop) -> asyncio.AbstractEventLoop | ThreadReaders:
    """Return the loop itself if it implements `add_reader` and `remove_reader`, or else a replacement."""
    is_missing = getattr(type(loop), "add_reader", None) is asyncio.AbstractEventLoop.add_reader
    return ThreadReaders(loop) if is_missing else loop
