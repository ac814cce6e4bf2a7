"""Counting the requests that the pipeline serves from memory or from the local disk.

A request only increments counters on its target, which it has at hand. Each visited target is handed to the
process's statistics once a second, so a popular page costs one update there instead of thousands.
"""

from collections.abc import Callable
from time import monotonic
from typing import Final

from dws.web.sites.static.routes import PageTarget

#: The most targets that wait to be reported. They stay in memory until then, even if the cache evicts them.
_PENDING_MAX: Final = 4_096


class VisitLog:
    """The visits since the last `flush`. `observe` gets each response time, `report` each visited target."""

    def __init__(self, observe: Callable[[float], None], report: Callable[[PageTarget], None]) -> None:
        self._observe = observe
        self._report = report
        self._pending: list[PageTarget] = []

    def add(self, target: PageTarget, began: float, size_bytes: int = 0, is_demand: bool = False) -> None:
        """Count a request that arrived at the monotonic time `began`."""
        self._observe(monotonic() - began)
        if not target.visits:
            if len(self._pending) >= _PENDING_MAX:
                self.flush()
            self._pending.append(target)
        target.visits += 1
        if size_bytes:
            target.sent_bytes += size_bytes
        if is_demand:
            target.demand += 1

    def flush(self) -> None:
        pending, self._pending = self._pending, []
        for target in pending:
            self._report(target)
            target.visits = target.sent_bytes = target.demand = 0
