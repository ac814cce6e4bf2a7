"""The index of the pages that have an expiry time."""

from collections.abc import Iterator
from itertools import islice

import msgspec

from dws.catalog.layout import DUE, EXPIRING, TIMERS, time_key
from dws.catalog.tables import Tables, end_of, scan
from dws.catalog.totals import Totals
from dws.protocol.messages import encode
from dws.protocol.names import LOCKS, page_key

_decode = msgspec.msgpack.Decoder(tuple[str, float, float | None]).decode


class DiskExpiryIndex:
    """The times at which pages are due to be removed, earliest first.

    A page can also have a timer, which does not depend on the wall clock. Timers run only while this catalog
    belongs to the leading balancer, so a restart or a failover can delay a timer but never shorten it.
    """

    def __init__(self, tables: Tables, totals: Totals) -> None:
        self._tables = tables
        self._totals = totals
        self._timer_offset_s: float | None = None

    def add(self, name: str, due_at: float, timer_end: float | None = None) -> None:
        self._tables.put(expiring_key(name), encode((name, due_at, timer_end)))
        self._tables.put(DUE + time_key(due_at) + page_key(name), name.encode())
        if timer_end is not None:
            self._tables.put(TIMERS + time_key(timer_end) + page_key(name), name.encode())

    def remove(self, name: str) -> None:
        if (raw := self._tables.get(key := expiring_key(name))) is not None:
            _, due_at, timer_end = _decode(raw)
            self._tables.put(key, None)
            self._tables.put(DUE + time_key(due_at) + page_key(name), None)
            if timer_end is not None:
                self._tables.put(TIMERS + time_key(timer_end) + page_key(name), None)

    def reschedule(self, name: str, at: float) -> None:
        """Make an expiring page due at another Unix time, unless it gets a new expiry time first."""
        self.remove(name)
        self.add(name, at)

    def due(self, wall: float, limit: int) -> list[str]:
        """Return up to `limit` expired pages. They stay indexed until removed or given a new expiry."""
        return self._names_until(DUE, wall, limit)

    def resume_timers(self, now: float) -> None:
        self._timer_offset_s = self._totals.timer_clock_s - now

    def start_timer(self, name: str, expires: int, duration_s: float, now: float) -> None:
        self.remove(name)
        self.add(name, expires, self._advance_timer_clock(now) + duration_s)

    def ended_timers(self, now: float, limit: int) -> list[str]:
        """Return up to `limit` pages whose timers have ended."""
        return self._names_until(TIMERS, self._advance_timer_clock(now), limit)

    def _advance_timer_clock(self, now: float) -> float:
        """Return the time by which timers are measured. The next checkpoint saves it."""
        if self._timer_offset_s is not None:
            self._totals.timer_clock_s = now + self._timer_offset_s
        return self._totals.timer_clock_s

    def _names_until(self, table: bytes, at: float, limit: int) -> list[str]:
        rows = scan(self._tables, table, end=end_of(time_key(at)))
        return [name.decode() for _, name in islice(rows, limit)]

    def locks(self) -> Iterator[str]:
        """Yield the deploy locks that have an expiry time."""
        return (_decode(raw)[0] for _, raw in scan(self._tables, EXPIRING + b"\1"))


def expiring_key(name: str) -> bytes:
    return EXPIRING + bytes([name.endswith(LOCKS)]) + page_key(name)
