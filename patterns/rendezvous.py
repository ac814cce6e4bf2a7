"""Weighted rendezvous hashing: every node computes which groups own a key, without coordination.

Guarantees
  - The same groups and weights give the same owners on every host and in every run, because groups are ranked
    by a hash of the group name and the key.
  - Each group owns a share of the keys proportional to its weight, apart from random variation.
  - Changes move as few keys as possible. Adding a group or raising its weight only moves keys to that group.
    Removing a group or lowering its weight only moves keys from that group to their next owner.
  - The first n owners of a key are n distinct groups, in failover order.
Not guaranteed: equal load, because some keys are more popular than others; and agreement between nodes that
have different group lists. Give the list a version and compare the versions.

Ownership is a pure function of the groups and the key, so there is no transition table. A lookup computes one
hash per group, about 2 µs each. That is fine for tens of groups; for thousands, use a hierarchy of groups.

Sources: Thaler and Ravishankar 1998, "Using name-based mappings to increase hit rates", and Schindelhauer and
Schomaker 2005 for the score -weight / ln(hash). The zguide's brokers use a routing table instead.
"""

import heapq
from collections import deque
from collections.abc import Mapping
from hashlib import blake2b
from math import inf, isfinite, log
from typing import Final

from patterns.errors import LocalError

#: The number of hash bits that a float represents exactly.
_HASH_BITS: Final = 53
_HISTORY: Final = 32


class Rendezvous:
    """Assigns keys to groups of servers by rendezvous hashing, in proportion to the groups' weights."""

    def __init__(self, weights: Mapping[str, float]) -> None:
        self._weights: dict[str, float] = {}
        # Hash states already fed with the group name. They are copied for each key.
        self._seeds = {group: _seed(group) for group in weights}
        self._history: deque[str] = deque(maxlen=_HISTORY)
        for group, weight in weights.items():
            self.set_weight(group, weight)

    def __len__(self) -> int:
        return len(self._weights)

    @property
    def weights(self) -> dict[str, float]:
        """A copy of the mapping from group name to weight."""
        return dict(self._weights)

    def set_weight(self, group: str, weight: float) -> None:
        """Add a server group or change its weight. Raise LocalError unless it is finite and positive."""
        if not isfinite(weight) or weight <= 0:
            raise LocalError(f"weight of group {group!r} must be finite and > 0, got {weight}", self._history)
        self._seeds.setdefault(group, _seed(group))
        self._weights[group] = weight
        self._history.append(f"{group} weighs {weight:g}")

    def remove(self, group: str) -> None:
        """Remove a server group, so that other groups take over its keys. Raise LocalError if unknown."""
        if group not in self._weights:
            raise LocalError(f"unknown group {group!r}", self._history)
        del self._weights[group], self._seeds[group]
        self._history.append(f"{group} removed")

    def owner(self, key: bytes) -> str:
        """Return the name of the server group that owns the key. Raise LocalError if there are no groups."""
        return self.owners(key, 1)[0]

    def owners(self, key: bytes, count: int) -> list[str]:
        """Return up to `count` server groups for the key, in failover order. Raise LocalError if none."""
        if count < 1 or not self._weights:
            raise LocalError(f"cannot choose {count} owners from {len(self._weights)} groups", self._history)
        if count == 1:
            return [max(self._weights, key=lambda group: (self.score(group, key), group))]
        return heapq.nlargest(count, self._weights, key=lambda group: (self.score(group, key), group))

    def score(self, group: str, key: bytes) -> float:
        """Return the weighted hash of a server group and a key. The highest-scoring group owns the key."""
        seed = self._seeds[group].copy()
        seed.update(key)
        uniform = (int.from_bytes(seed.digest(), "big") >> (64 - _HASH_BITS)) / (1 << _HASH_BITS)
        return -self._weights[group] / log(uniform) if uniform else 0.0

    def check(self) -> None:
        """Assert that every server group has a precomputed hash state and a finite, positive weight."""
        assert self._weights.keys() == self._seeds.keys()
        assert all(0 < weight < inf for weight in self._weights.values())


def _seed(group: str) -> "blake2b":
    """Hash the group name, with a length prefix so that group "a" + key "bc" differs from "ab" + "c"."""
    name = group.encode()
    return blake2b(len(name).to_bytes(4, "big") + name, digest_size=8)
