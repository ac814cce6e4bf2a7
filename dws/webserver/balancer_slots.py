"""Numbers a node's balancers, because state machines and recordings identify a balancer by its index."""

from collections.abc import Sequence

from dws.webserver.events import BalancerAdded, BalancerEvent, BalancerRemoved


class BalancerSlots:
    """A balancer keeps its index, and a new one takes a free index first, so the list stays short."""

    def __init__(self, endpoints: Sequence[str]) -> None:
        self._slots = list(endpoints)

    def assign(self, endpoints: Sequence[str]) -> list[tuple[int, str, BalancerEvent | None]]:
        """Return the changes that lead to `endpoints`, as (index, new endpoint or "", event to report)."""
        new = iter([each for each in endpoints if each not in self._slots])
        changes: list[tuple[int, str, BalancerEvent | None]] = []
        for index, old in enumerate(self._slots):
            if old not in endpoints and (endpoint := next(new, "")) != old:
                self._slots[index] = endpoint
                changes.append((index, endpoint, None if endpoint else BalancerRemoved(index)))
        for endpoint in new:
            changes.append((len(self._slots), endpoint, BalancerAdded()))
            self._slots.append(endpoint)
        return changes
