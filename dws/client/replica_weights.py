"""Chooses among a page's replicas by the balancer's load estimates, for reads that reuse one lookup.

All gateways get the same estimates, and get them late. If each chose the least loaded server, they would all
rush to it, overload it, and rush back together. Two rules prevent that:

- A replica is drawn at random, with a weight that falls as its server's delay grows.
- A weight falls gradually, so a short queue moves few reads, and only a lasting delay moves nearly all.

While none of a page's servers is delayed, or without recent estimates, reads rotate among the replicas.
"""

from collections.abc import Mapping
from math import exp, inf, log
from random import Random
from typing import Final

from msgspec import Struct

from dws.client.locations import rotate_replicas
from dws.protocol.limits import DELAY_NOISE_S
from dws.protocol.messages import ReadLoads

#: How long estimates are used. The balancer sends new ones five times a second.
ESTIMATES_AGE_S: Final = 2.0
#: A lasting delay divides a server's weight by this power of the delay, so twice the delay gives an eighth.
_DELAY_POWER: Final = 3
#: The most that a penalty grows per second. A faster rise makes reads swing between busy servers.
_RISE_PER_S: Final = 1.2
#: The time constant with which a penalty falls when the delay has become shorter.
_FALL_S: Final = 0.6
#: Each delay of this length also adds 1 to the penalty, at once. That damps the swings of the gradual part.
_DAMPING_S: Final = 0.3
#: A smaller penalty is forgotten, and a larger one would overflow `exp`.
_PENALTY_MIN: Final = 0.02
_PENALTY_MAX: Final = 100.0


class _Server(Struct, frozen=True, gc=False):
    """A web server that is delayed, or was recently.

    Attributes:
        penalty: The gradual part of the natural logarithm of `slowness`.
        slowness: The inverse of the server's weight.
        queue_s: The part of the delay that does not depend on where the reader is.
    """

    penalty: float = 0.0
    slowness: float = 1.0
    queue_s: float = 0.0


_PROMPT: Final = _Server()


class ReplicaWeights:
    """A state machine that turns load estimates into the order in which to try a page's replicas."""

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._delayed: dict[int, _Server] = {}
        self._near_s = 0.0
        self._learned_at = -inf

    def has_estimates(self, now: float) -> bool:
        return now - self._learned_at < ESTIMATES_AGE_S

    def learn(self, loads: ReadLoads, now: float) -> None:
        """Move the weights towards new estimates. The first estimates after a long pause apply in full."""
        elapsed_s, self._learned_at = now - self._learned_at, now
        self._near_s = loads.near_s
        reported = {number: (rtt_s, queue_s) for number, rtt_s, queue_s in loads.delayed}
        before, self._delayed = self._delayed, {}
        for number in before.keys() | reported.keys():
            rtt_s, queue_s = reported.get(number, (0.0, 0.0))
            delay_s = max(DELAY_NOISE_S, rtt_s + queue_s)
            penalty = _next_penalty(before.get(number, _PROMPT).penalty, delay_s, elapsed_s)
            if penalty >= _PENALTY_MIN:
                slowness = exp(min(_PENALTY_MAX, penalty + (delay_s - DELAY_NOISE_S) / _DAMPING_S))
                self._delayed[number] = _Server(penalty, slowness, queue_s)

    def order(self, holders: list[int], turn: int, nearness: Mapping[int, int], now: float) -> list[int]:
        """Return a page's servers in the order in which to try them.

        Args:
            holders: The servers, in the order of the lookup.
            turn: The number of reads that have used this lookup.
            nearness: How close each server is to the reader (higher is closer).
        """
        if self._delayed.keys().isdisjoint(holders) or not self.has_estimates(now):
            return rotate_replicas(holders, turn, nearness)
        delayed, draw = self._delayed, self._rng.expovariate
        # Of several exponential draws, each is the smallest with a probability in proportion to its rate.
        drawn = sorted(holders, key=lambda number: draw(1.0) * delayed.get(number, _PROMPT).slowness)
        return self._near_first(drawn, nearness) if nearness and self._near_s else drawn

    def _near_first(self, holders: list[int], nearness: Mapping[int, int]) -> list[int]:
        """Move the nearest servers to the front, unless their queues outweigh the distance to others."""

        def wait_s(number: int) -> float:
            return self._delayed.get(number, _PROMPT).queue_s - self._near_s * nearness.get(number, 0)

        best = nearness.get(min(holders, key=wait_s), 0)
        return sorted(holders, key=lambda number: nearness.get(number, 0) != best)


def _next_penalty(penalty: float, delay_s: float, elapsed_s: float) -> float:
    """Return a server's penalty after it has had this delay for `elapsed_s`."""
    lasting = _DELAY_POWER * log(delay_s / DELAY_NOISE_S)
    if lasting > penalty:
        return min(lasting, penalty + _RISE_PER_S * elapsed_s)
    return lasting + (penalty - lasting) * exp(-elapsed_s / _FALL_S)
