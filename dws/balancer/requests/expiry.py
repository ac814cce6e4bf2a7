"""Removes pages whose expiry time has passed, by committing an ordinary removal.

A page does not expire while a write to it is pending, since that may set a new version or expiry time. A
guard stays until the pages that it protects are gone. Nothing expires while the catalog may be outdated.

Expiry times are checked against the clock's earlier reading. A time to live that begins while the clock is
doubted also gets a timer in the catalog, so it ends on time whichever reading is right.
"""

from collections.abc import Collection, Iterable
from math import ceil
from typing import Final

from dws.access.guard_files import guarded_prefix
from dws.balancer.core.clock import Clock
from dws.balancer.history.background import GUARDS_PER_STEP, BackgroundWriter, Write, is_guard_needed
from dws.balancer.history.planner import ExpiredClaims
from dws.catalog.catalog import Catalog
from dws.protocol.effects import Effects, Log
from dws.protocol.limits import TIME_MAX
from dws.protocol.names import AUDIT_PREFIX
from dws.protocol.temporary_pages import AUDIT_KEEP_S

#: A running deploy renews its locks much more often than this.
_LOCK_MAX_S: Final = 60.0
#: A guard that is still needed is examined again after a tenth of its delay so far, within these limits.
_GUARD_PAUSE_MIN_S: Final = 1.0
_GUARD_PAUSE_MAX_S: Final = 600.0


class Expiry:
    def __init__(self, catalog: Catalog, writer: BackgroundWriter, clock: Clock, now: float) -> None:
        self._catalog = catalog
        self._writer = writer
        self._clock = clock
        self._claims = ExpiredClaims(catalog, writer.is_free)
        catalog.expiries.resume_timers(now)
        # The previous balancer may have trusted a clock that was ahead.
        for name in list(catalog.expiries.locks()):
            catalog.expiries.start_timer(name, catalog.expiry_of(name), _LOCK_MAX_S, now)

    @property
    def knows_time(self) -> bool:
        return self._clock.is_set

    def expiry_after(self, keep_s: float, now: float) -> int:
        """Return the Unix time that is `keep_s` from now. `knows_time` must be True."""
        return min(TIME_MAX, ceil(self._clock.bounds(now)[1] + keep_s))

    def timers(self, keep_s: float, names: Iterable[str], now: float) -> dict[int, float]:
        """Return `Decision.timers` for a write of these pages. A trusted clock needs no timers."""
        earliest, latest = self._clock.bounds(now)
        if earliest == latest or not self.knows_time:
            return {}
        periods_s = {keep_s, *(AUDIT_KEEP_S for name in names if name.startswith(AUDIT_PREFIX))}
        ends = {self.expiry_after(it, now): it for it in periods_s if it}
        return {end: max(period_s, end - latest) for end, period_s in ends.items()}

    def checked(self, name: str, expires: int, now: float) -> int:
        """Return a new page's expiry time, corrected if a slow clock made an audit entry expire at once."""
        if name.startswith(AUDIT_PREFIX) and self.knows_time and expires <= self._clock.bounds(now)[1]:
            return self.expiry_after(AUDIT_KEEP_S, now)
        return expires

    def tick(self, writes: Collection[Write], now: float) -> Effects:
        """Remove expired pages. `writes` are the clients' writes that are not visible yet."""
        if not self._writer.is_ready or not (names := self._removable(writes, now)):
            return []
        more = f" and {len(names) - 1:,} more" if len(names) > 1 else ""
        return self._writer.submit(names, (), [Log("info", f"expired: {names[0]!r}{more}")], now)

    def _removable(self, writes: Collection[Write], now: float) -> list[str]:
        expiries, limit = self._catalog.expiries, self._writer.pages_max
        earliest, _ = self._clock.bounds(now)
        for name in self._catalog.paced(expiries.ended_timers(now, limit)):
            expiries.reschedule(name, earliest)
        names, guards = [], 0
        due = filter(self._writer.is_free, expiries.due(earliest, limit))
        for name, _ in self._catalog.warm([(name, 0) for name in due]):
            is_guard = bool(guarded_prefix(name))
            guards += is_guard
            if is_guard and guards > GUARDS_PER_STEP:
                continue
            if is_guard and is_guard_needed(name, self._catalog, writes):
                pause_s = max(_GUARD_PAUSE_MIN_S, (earliest - self._catalog.expiry_of(name)) / 10)
                expiries.reschedule(name, earliest + min(pause_s, _GUARD_PAUSE_MAX_S))
            else:
                names.append(name)
        return self._claims.with_files(names, limit)
