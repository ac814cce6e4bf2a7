"""An upload that a stalled disk stops when exactly one of its two copies is stored."""

from contextlib import ExitStack
from typing import Self

from tests.support.launcher.launch import NodeCluster
from tests.support.waiting import until


class HalfStored:
    """Controls the upload of a page of several chunks to a cluster of two web servers.

    Create it before the upload begins. Enter it after some data was sent, which identifies the primary.
    """

    def __init__(self, running: NodeCluster) -> None:
        self._running = running
        self._pages = {name: server.pages for name, server in running.servers().items()}
        self.primary = self.backup = ""
        self._stall = ExitStack()

    def __enter__(self) -> Self:
        self.primary = until(self._staging, "a part of it is staged")
        (self.backup,) = set(self._running.webservers) - {self.primary}
        self._stall.enter_context(self._running.hold_disk(self.backup))
        return self

    def __exit__(self, *_: object) -> None:
        self._stall.close()

    def reach(self) -> None:
        """Return when one copy is stored: all was sent, and its Commit."""
        self._wait_stored(self.primary)

    def go_on(self) -> None:
        """Return when the other copy is stored, too, and the balancer has heard of it."""
        self._stall.close()
        self._wait_stored(self.backup)
        self._running.wait_alive()
        with self._running.client() as client:
            # It hears of a server's changes in their order.
            client.put({"/after": b"after"})

    def _wait_stored(self, name: str) -> None:
        until(lambda: self._running.servers()[name].pages > self._pages[name], f"{name} has stored it")

    def _staging(self) -> str:
        for name in self._running.webservers:
            if any(file.stat().st_size for file in self._running.data(name).glob("staging/*")):
                return name
        return ""
