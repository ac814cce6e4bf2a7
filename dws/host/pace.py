"""Decides how often an agent polls the cluster. There is no I/O.

A join, a removal or a rollout is a chain of changes of the roster, in which the hosts wait for each other.
Agents therefore poll more often for a short time after each change.
"""

from math import inf
from typing import Final

from dws.host.roster import Roster

POLL_S: Final = 1.0
_QUICK_POLL_S: Final = 0.25
#: This covers the five seconds for which etcd accepts no further member after one has joined.
_QUICK_FOR_S: Final = 6.0


class Pace:
    """The polling interval of one thread."""

    def __init__(self) -> None:
        self._generation = 0
        self._quick_until = -inf

    def note(self, roster: Roster, now: float) -> None:
        """Record the roster that a poll has returned."""
        if roster.generation != self._generation and len(roster.hosts) > 1:
            self._quick_until = now + _QUICK_FOR_S
        self._generation = roster.generation

    def pause_s(self, now: float) -> float:
        return _QUICK_POLL_S if now < self._quick_until else POLL_S
