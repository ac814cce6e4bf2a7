"""A put that comes to a stand when one of its two copies is stored, by a disk that is held, not by chance."""

from types import TracebackType
from typing import Self

from tests.launcher.launch import NodeCluster
from tests.waiting import until


class HalfStored:
    """Of a page over a chunk, on a cluster of two web servers. Made before the put begins, and entered when
    a part of it was sent: the server that has it is its primary."""

    def __init__(self, running: NodeCluster) -> None:
        self._running = running
        self._pages = {name: server.pages for name, server in running.servers().items()}
        self.primary = self.backup = ""

    def __enter__(self) -> Self:
        self.primary = until(self._staging, "a part of it is staged")
        (self.backup,) = set(self._running.webservers) - {self.primary}
        self._disk = self._running.hold_disk(self.backup)
        self._disk.__enter__()
        self._is_held = True
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._is_held:
            self._disk.release()

    def reach(self) -> None:
        """Return when one copy is stored: all was sent, and its Commit."""
        self._wait_stored(self.primary)

    def go_on(self) -> None:
        """Return when the other copy is stored, too, and the balancer has heard of it."""
        self._is_held = False
        self._disk.release()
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
