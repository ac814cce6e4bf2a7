"""Removes pages whose expiry time has passed, by committing an ordinary removal.

A page does not expire while a write to it is pending, since that may set a new version or expiry time.
Nothing expires while the catalog may be outdated, or for a while after the clock has jumped ahead.
"""

from functools import partial
from math import ceil, inf
from typing import Final

from dws.balancer.core.commit_queue import CommitQueue
from dws.balancer.members.membership import Members
from dws.balancer.metadata.catalog import Catalog
from dws.effects import Effects, Log
from dws.limits import BATCH_MAX_PAGES, TIME_MAX
from dws.stores.interface import Decision

#: If the wall clock gains more than this on the monotonic clock between two ticks, it has jumped.
_JUMP_S: Final = 60.0
#: The longest time for which expiry is suspended after a jump, so that an operator can correct the clock.
HOLD_MAX_S: Final = 3600.0


class Expiry:
    def __init__(self, catalog: Catalog, members: Members, decisions: CommitQueue) -> None:
        self._catalog = catalog
        self._members = members
        self._decisions = decisions
        self._offset_s: float | None = None
        """Wall-clock time minus monotonic time."""
        self._held_until = -inf
        self._last = 0
        """The number of the last catalog change that removed expired pages. One is written at a time."""

    @property
    def knows_time(self) -> bool:
        return self._offset_s is not None

    def expiry_after(self, keep_s: float, now: float) -> int:
        """Return the Unix time `keep_s` seconds from now. A timer tick must have supplied the wall clock."""
        assert self._offset_s is not None
        return min(TIME_MAX, ceil(now + self._offset_s + keep_s))

    def tick(self, wall: float, now: float) -> Effects:
        """Remove expired pages. `wall` is the Unix time, or 0 if it is unknown."""
        if not wall:
            return []
        return self._set_clock(wall, now) + self._remove_due(wall, now)

    def _set_clock(self, wall: float, now: float) -> Effects:
        jump_s = 0.0 if self._offset_s is None else wall - now - self._offset_s
        self._offset_s = wall - now
        if jump_s <= _JUMP_S or not self._catalog.expiries.by_name:
            return []
        self._held_until = max(self._held_until, now + min(jump_s, HOLD_MAX_S))
        text = f"the clock jumped ahead by {jump_s:,.0f} s; in case it is wrong, no page expires"
        return [Log("warning", f"{text} for {self._held_until - now:,.0f} s")]

    def _remove_due(self, wall: float, now: float) -> Effects:
        if now < self._held_until or self._last > self._decisions.durable:
            return []
        if self._members.behind is not None or self._members.doubt() is not None:
            return []
        due = self._catalog.expiries.due(wall, BATCH_MAX_PAGES)
        names = [name for name in due if self._decisions.unwritten(name) is None]
        if not names:
            return []
        decision = Decision(0, bytes(16), 0, [], names, 0.0)
        self._last, effects = self._decisions.submit(decision, partial(self._persisted, names))
        return effects

    def _persisted(self, names: list[str], number: int, now: float) -> Effects:
        for name in names:
            self._catalog.hide(name, now)
        more = f" and {len(names) - 1:,} more" if len(names) > 1 else ""
        return [Log("info", f"expired: {names[0]!r}{more}")]
