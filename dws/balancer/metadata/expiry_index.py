"""The index of the pages that have an expiry time."""

from collections.abc import Iterator
from itertools import islice

import msgspec

from dws.balancer.metadata.layout import DUE, EXPIRING, time_key
from dws.balancer.metadata.tables import Tables, end_of, scan
from dws.protocol.messages import encode
from dws.protocol.names import LOCKS, page_key

_decode = msgspec.msgpack.Decoder(tuple[str, float]).decode


class ExpiryIndex:
    """The times at which pages are due to be removed, earliest first."""

    def __init__(self, tables: Tables) -> None:
        self._tables = tables

    def add(self, name: str, due_at: float) -> None:
        self._tables.put(expiring_key(name), encode((name, due_at)))
        self._tables.put(DUE + time_key(due_at) + page_key(name), name.encode())

    def remove(self, name: str) -> None:
        if (raw := self._tables.get(key := expiring_key(name))) is not None:
            self._tables.put(key, None)
            self._tables.put(DUE + time_key(_decode(raw)[1]) + page_key(name), None)

    def reschedule(self, name: str, at: float) -> None:
        """Make an expiring page due at another Unix time, unless it gets a new expiry time first."""
        self.remove(name)
        self.add(name, at)

    def due(self, wall: float, limit: int) -> list[str]:
        """Return up to `limit` expired pages. They stay indexed until removed or given a new expiry."""
        rows = scan(self._tables, DUE, end=end_of(time_key(wall)))
        return [name.decode() for _, name in islice(rows, limit)]

    def locks(self) -> Iterator[str]:
        """Yield the deploy locks that have an expiry time."""
        return (_decode(raw)[0] for _, raw in scan(self._tables, EXPIRING + b"\1"))


def expiring_key(name: str) -> bytes:
    return EXPIRING + bytes([name.endswith(LOCKS)]) + page_key(name)
