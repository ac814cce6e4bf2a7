"""Removes pages whose expiry time has passed, by committing an ordinary removal.

A page does not expire while a write to it is pending, since that may set a new version or expiry time.
Nothing expires while the catalog may be outdated, or for a while after the clock has jumped ahead.
"""

from math import ceil, inf

from dws.balancer.core.clock import HOLD_MAX_S, Clock
from dws.balancer.history.background import BackgroundWriter
from dws.balancer.metadata.catalog import Catalog
from dws.protocol.effects import Effects, Log
from dws.protocol.limits import TIME_MAX


class Expiry:
    def __init__(self, catalog: Catalog, writer: BackgroundWriter, clock: Clock) -> None:
        self._catalog = catalog
        self._writer = writer
        self._clock = clock
        self._held_until = -inf

    @property
    def knows_time(self) -> bool:
        return self._clock.is_set

    def expiry_after(self, keep_s: float, now: float) -> int:
        """Return the Unix time `keep_s` seconds from now. A timer tick must have supplied the wall clock."""
        return min(TIME_MAX, ceil(self._clock.wall(now) + keep_s))

    def tick(self, jump_s: float, now: float) -> Effects:
        """Remove expired pages. `jump_s` is how far the clock has just jumped ahead."""
        return self._hold(jump_s, now) + self._remove_due(now)

    def _hold(self, jump_s: float, now: float) -> Effects:
        if jump_s <= 0 or not self._catalog.expiries.by_name:
            return []
        self._held_until = max(self._held_until, now + min(jump_s, HOLD_MAX_S))
        text = f"the clock jumped ahead by {jump_s:,.0f} s; in case it is wrong, no page expires"
        return [Log("warning", f"{text} for {self._held_until - now:,.0f} s")]

    def _remove_due(self, now: float) -> Effects:
        if now < self._held_until or not self._writer.is_ready:
            return []
        due = self._catalog.expiries.due(self._clock.wall(now), self._writer.pages_max)
        names = list(filter(self._writer.is_free, due))
        if not names:
            return []
        more = f" and {len(names) - 1:,} more" if len(names) > 1 else ""
        return self._writer.submit(names, (), [Log("info", f"expired: {names[0]!r}{more}")], now)
