"""Counts of the connections that a node has recently refused because of their authentication keys.

A node reports these counts among its counters, and `dws doctor` reads them back. A refused peer cannot talk
to the cluster, so this is the only trace that it leaves.
"""

from collections.abc import Callable, Iterator, Mapping
from enum import StrEnum
from typing import Final

#: The name under which a node adds these counts to its counters.
GROUP: Final = "refused key:"
#: The group and name of a counter that is 1 if a node's key file has a rotation that lies in the future.
ROTATION_GROUP: Final = "key rotation"
MISDATED: Final = "misdated"
#: A count is dropped this long after its last refusal. A refused peer retries several times a second.
RECENT_S: Final = 5.0
#: The maximum number of counts. A new count evicts the one whose last refusal is oldest.
COUNTS_MAX: Final = 32

_FROM: Final = " from "


class Reason(StrEnum):
    EXPIRED_NODE = "expired node key"
    EXPIRED_CLIENT = "expired client key"
    UNKNOWN = "unknown key"
    FOREIGN = "key of another cluster"


class KeyRefusals(Mapping[str, int]):
    """Counts connections refused for a bad key, by "REASON from ADDRESS". `clock` gives monotonic seconds."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._counts: dict[str, tuple[int, float]] = {}
        """"REASON from ADDRESS" → (refused connections, time of the last one), oldest first."""

    def add(self, reason: Reason, address: str = "") -> None:
        """Count one refused connection. `address` is empty if the peer's address is not known."""
        name, now = f"{reason}{_FROM}{address}" if address else str(reason), self._clock()
        count, last_at = self._counts.pop(name, (0, now))
        if len(self._counts) >= COUNTS_MAX:
            del self._counts[next(iter(self._counts))]
        self._counts[name] = (count + 1 if now - last_at < RECENT_S else 1, now)

    def __getitem__(self, name: str) -> int:
        return self._counts[name][0]

    def __iter__(self) -> Iterator[str]:
        now = self._clock()
        self._counts = {name: entry for name, entry in self._counts.items() if now - entry[1] < RECENT_S}
        return iter(self._counts)

    def __len__(self) -> int:
        return sum(1 for _ in self)


def refusals_in(counters: Mapping[str, float]) -> Iterator[tuple[Reason, str, int]]:
    """Yield (reason, peer address, count) for the authentication failures in a node's counters."""
    for name, count in counters.items():
        text, _, address = name.partition(_FROM)
        for reason in Reason:
            if text == f"{GROUP} {reason}":
                yield reason, address, int(count)
