"""Measures the message count, latency and throughput of the lock algorithms in virtual time.

Messages take time but computation does not, so the results show only the cost of the algorithms themselves.
"""

from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import Final

from patterns.mutex.group import COORDINATOR, RICART_AGRAWALA, Group, Timing

#: The mean message delay. Individual messages take 0.33 to 1.67 ms.
DELAY_S: Final = 0.001
ALL, ALONE, RARELY = "all ask at once", "one alone asks", "all ask rarely"
LOADS: Final = (ALL, ALONE, RARELY)
#: Timeouts long enough that no retry or failure suspicion disturbs the measurement.
_UNDISTURBED: Final = Timing(
    lease_s=3600, margin_s=1, held_max_s=3600, retry_s=1000, suspect_s=4000, rest_s=0, lost_s=10, answer_s=1
)
#: Under the RARELY load, the mean interval between lock requests, in message delays.
RARELY_EVERY: Final = 50


@dataclass(frozen=True)
class Figures:
    """The results of one lock benchmark run.

    `messages` and `theory` are the measured and predicted messages per acquisition. `wait` is the mean time
    from request to grant, in message delays.
    """

    messages: float
    theory: float
    wait: float
    entries_a_second: float


def measure(algorithm: str, size: int, load: str, entries: int, seed: int) -> Figures:
    """Simulate `entries` lock acquisitions with zero hold time, and return the measured statistics."""
    group = Group(
        algorithm,
        size,
        Random(seed),
        _UNDISTURBED,
        _think_time(load, size),
        hold_s=0.0,
        delay_s=DELAY_S / 0.6,
        askers=1 if load == ALONE else size,
        use_travels=False,
    )
    # Warm up with a quarter as many acquisitions.
    group.run(3600, lambda: group.entries.total() >= entries // 4)
    before_s, before = group.clock.now, group.entries.total()
    group.messages.clear()
    group.waits_s.clear()
    group.run(before_s + 3600, lambda: group.entries.total() >= before + entries)
    took_s, done = group.clock.now - before_s, group.entries.total() - before
    return Figures(
        group.messages.total() / done,
        theory(algorithm, size, load, done / took_s),
        sum(group.waits_s) / len(group.waits_s) / DELAY_S,
        done / took_s,
    )


def theory(algorithm: str, size: int, load: str, entries_a_second: float) -> float:
    """Return the predicted number of messages per lock acquisition.

    A token ring needs one message if all processes compete, and one per process if only one competes. Under
    light load it needs as many as the token makes hops between two acquisitions.
    """
    if algorithm == COORDINATOR:
        return 3
    if algorithm == RICART_AGRAWALA:
        return 2 * (size - 1)
    if load == RARELY:
        return 1 / (DELAY_S * entries_a_second)
    return 1 if load == ALL else size


def _think_time(load: str, size: int) -> Callable[[Random], float]:
    if load == RARELY:
        return lambda rng: rng.expovariate(1 / (RARELY_EVERY * size * DELAY_S))
    return lambda _rng: 0.0
