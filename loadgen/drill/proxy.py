"""A TCP proxy that delays, slows and cuts, one way or both.

What lives here: one listener with a line and a thread of its own. What must not: which nodes it stands
between (cluster.py), and how bytes move (relay.py). Many listeners on one line: line_process.py.

A cut is what a broken network is to TCP: connections stand, and bytes neither come nor get lost; they come
when the cut is healed. That a peer closed is not noticed through a cut, either. `reset` ends connections, as
a router does that has lost its state.
"""

import threading
from types import TracebackType
from typing import Self

from loadgen.drill.line import BACK, FORWARD, Line
from loadgen.drill.relay import Relay


class TcpProxy:
    """Listens on `host:port` (0: a free one) and joins each connection with one to `target`.

    forward: from clients to the target; back: from the target to them.
    """

    def __init__(self, target: tuple[str, int], host: str = "127.0.0.1", port: int = 0) -> None:
        self.target = target
        self.line = Line()
        self._relay = Relay()
        try:
            self.host, self.port = self._relay.listen((host, port), target, self.line)
        except OSError:
            self._relay.close()
            raise
        self._thread = threading.Thread(target=self._relay.run, name=f"proxy-{self.port}")
        self._thread.start()

    @property
    def connections(self) -> int:
        return self._relay.connections

    def passed_bytes(self) -> int:
        return self.line.passed_bytes()

    # -- faults ------------------------------------------------------------------------------

    def cut(self, *ways: str) -> None:
        """From now on nothing passes these ways; both, if none is named."""
        self._set("cut", True, ways)

    def heal(self, *ways: str) -> None:
        self._set("cut", False, ways)

    def delay(self, delay_s: float, *ways: str) -> None:
        self._set("delay_s", delay_s, ways)

    def slow(self, bytes_s: float, *ways: str) -> None:
        """All connections together. 0: as fast as it goes."""
        self._set("bytes_s", bytes_s, ways)

    def reset(self) -> None:
        """End all connections that there are."""
        self._relay.reset()

    def _set(self, name: str, value: float, ways: tuple[str, ...]) -> None:
        for way in ways or (FORWARD, BACK):
            setattr(self.line.ways[way], name, value)
        self._relay.ring()

    # -- the end -----------------------------------------------------------------------------

    def close(self) -> None:
        """End all connections, and the thread. Again: nothing."""
        if self._thread.is_alive():
            self._relay.stop()
            self._thread.join()
        self._relay.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()
