"""Many callers of one client: what is asked at one time goes together.

What it promises:

- A name joins only a lookup that is not sent yet. So a read gives what was visible after its call began.
- While nothing is under way a call goes at once, and none waits long for calls about other pages.
- Each caller has its own deadline and its own outcome; one that leaves takes nobody along.

It stands beside whatever runs operations. Calls only wait here: `due` makes operations of them, which tell
their callers themselves. `wake_at` may change with each call, and with whatever an operation is told.

What lives here: who goes with whom, and when. What must not: sockets, clocks, locks, and what the operations
do (shared_read.py, shared_put.py).
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from math import inf
from typing import Any, Final

from dws.client.caller import Caller, Callers, Shared, Told
from dws.client.joining import SMALL_MAX_BYTES, Joining
from dws.client.locations import Found, Locations
from dws.client.operation import Directory, Operation
from dws.client.outbox import PutItem
from dws.client.shared_put import SharedPut, Writer
from dws.client.shared_read import Reader, Served, SharedRead, SharedStat
from dws.client.turns import Turns
from dws.errors import DwsError
from dws.limits import LOCATE_MAX_NAMES, SLOW_BYTES_S
from dws.messages import ANY
from dws.names import check_sendable

#: Lookups under way before the next one waits …
_LOOKUPS: Final = 2
#: … for so long at the most, and for no more than this share of a caller's time.
LOOKUP_WAIT_S: Final = 0.02
_WAIT_SHARE: Final = 0.1
#: For so long after a lookup the next waits for its pages too: their callers are back at once, and with them
#: in it a page takes a third less CPU time. Longer it would wait for a server that hangs, or is far.
ROUND_S: Final = 0.003
#: A put with less time goes alone: it cannot wait, and others' batch would be given up for it.
_HURRIED_S: Final = 1.0


def can_share(items: list[PutItem]) -> bool:
    """Whether a call's pages may be put with others'. A condition that fails would have all begin again, and
    what cannot be encoded would fail them."""
    return sum(item.size for item in items) <= SMALL_MAX_BYTES and all(
        item.condition == ANY
        and item.digest
        and item.source.rereadable
        and type(item.modified) in (int, float)
        and type(item.content_type) is str
        and item.content_type.isascii()
        for item in items
    )


class _Lookups:
    """Callers that wait for one kind of question to the balancer."""

    def __init__(self, make: Callable[[list[Reader]], SharedRead | SharedStat]) -> None:
        self._make = make
        self._waiting: deque[Reader] = deque()
        self._latest_at = inf
        self._sent: list[SharedRead | SharedStat] = []
        """The last few."""
        self._sent_at = -inf

    def offer(self, reader: Reader) -> None:
        self._waiting.append(reader)
        wait_s = min(LOOKUP_WAIT_S, _WAIT_SHARE * reader.patience_s)
        self._latest_at = min(self._latest_at, reader.began + wait_s)

    def wake_at(self) -> float:
        if not self._waiting:
            return inf
        sent = self._sent
        if not sent or not sent[-1].callers:
            return self._waiting[0].began
        if len(sent) == _LOOKUPS and all(each.is_looking and each.callers for each in sent):
            return self._latest_at
        return min(self._latest_at, self._sent_at + ROUND_S)

    def take(self, now: float) -> list[SharedRead | SharedStat]:
        if now < self.wake_at():
            return []
        groups: list[list[Reader]] = []
        room = -1
        while self._waiting:
            reader = self._waiting.popleft()
            if not reader.finished:
                if len(reader.names) > room:
                    groups.append([])
                    room = LOCATE_MAX_NAMES
                groups[-1].append(reader)
                room -= len(reader.names)
        self._latest_at, self._sent_at = inf, now
        lookups = [self._make(group) for group in groups]
        self._sent = (self._sent + lookups)[-_LOOKUPS:]
        return lookups


class Gathering:
    """`told` is called once with its caller, from `fail` or a method of an operation, and must not call back.
    Calls raise TryAgain over the bounds of caller.py."""

    def __init__(self, directory: Directory, new_id: Callable[[], bytes], served: Served) -> None:
        self._directory = directory
        self._callers = Callers()
        self._ready: list[Shared[Any]] = []
        self._read = partial(SharedRead, directory, begin=self._ready.append, served=served)
        self._put = partial(SharedPut, directory, new_id, begin=self._ready.append)
        self._reads = _Lookups(self._read)
        self._stats = _Lookups(partial(SharedStat, directory))
        self._recalling: list[Reader] = []
        """Those whose pages' locations may be remembered."""
        self._turns = Turns()
        self._puts: dict[tuple[int, float], Joining[Writer]] = {}
        """By what all pages of a batch have in common: copies, and how long they are kept."""

    def get(self, names: list[str], timeout_s: float, now: float, told: Told) -> Caller:
        """Up to LOCATE_MAX_NAMES different names, as of one moment. Result: as of ReadPages."""
        reader = self._reader(names, timeout_s, now, told)
        if self._directory.locations is None:
            self._reads.offer(reader)
        else:
            self._recalling.append(reader)
        return reader

    def stat(self, names: list[str], timeout_s: float, now: float, told: Told) -> Caller:
        """Up to LOCATE_MAX_NAMES names. Result: a PageStat or None for each."""
        reader = self._reader(names, timeout_s, now, told)
        self._stats.offer(reader)
        return reader

    def _reader(self, names: list[str], timeout_s: float, now: float, told: Told) -> Reader:
        # One that no message can carry would fail all who share it.
        check_sendable(names)
        return Reader(self._callers, names, timeout_s, now, told)

    def put(
        self,
        items: list[PutItem],
        copies: int,
        keep_s: float,
        deadline: float,
        patience_s: float,
        now: float,
        told: Told,
        is_wanted: Callable[[], bool] | None = None,
    ) -> Caller:
        """Pages that `can_share`, all or none. Arguments and result: as of PutBatch."""
        size_bytes = sum(item.size for item in items)
        writer = Writer(self._callers, [item.name for item in items], patience_s, now, told, size_bytes)
        writer.items, writer.deadline, writer.is_wanted = items, deadline, is_wanted
        if min(patience_s, deadline - now) < _HURRIED_S:
            self._ready.append(self._put([writer], copies, keep_s))
        else:
            writer.on_end = self._turns.leave
            self._turns.enter(writer, partial(self._join, writer, size_bytes, copies, keep_s), now)
        return writer

    def _join(self, writer: Writer, size_bytes: int, copies: int, keep_s: float, now: float) -> None:
        if (copies, keep_s) not in self._puts:
            self._puts = {kind: joining for kind, joining in self._puts.items() if not joining.is_idle}
            self._puts[copies, keep_s] = Joining()
        self._puts[copies, keep_s].offer(writer.names, size_bytes, writer, now)

    def leave(self, caller: Caller) -> Operation | None:
        """It is never told. Returns its operation if nobody else waits for that: it is to be abandoned."""
        operation = caller.operation
        if not caller.finished:
            caller.leave()
        return None if operation is None or operation.callers else operation

    def fail(self, error: DwsError) -> None:
        """Tell all callers so: the client is closed."""
        for caller in list(self._callers.open):
            caller.fail(error)

    def wake_at(self) -> float:
        """From when on `due` has something to do."""
        if self._ready or self._recalling:
            return 0.0
        wake_at = min(self._reads.wake_at(), self._stats.wake_at(), self._turns.wake_at())
        for joining in self._puts.values():
            if len(joining):
                wake_at = min(wake_at, joining.wake_at())
        return wake_at

    def due(self, now: float) -> list[Operation]:
        """Operations to be begun now."""
        if self._directory.locations is not None:
            self._recall(self._directory.locations, now)
        due: list[Operation] = [operation for operation in self._ready if operation.callers]
        self._ready.clear()
        due += self._reads.take(now)
        due += self._stats.take(now)
        self._turns.tick(now)
        for (copies, keep_s), joining in self._puts.items():
            while batch := joining.take(now):
                ended = partial(joining.ended, len(batch))
                if writers := [writer for writer in batch if not writer.finished]:
                    for writer in writers:
                        # All share one line. Where nothing moves, its patience ends it as soon as ever.
                        writer.deadline += self._callers.size_bytes / SLOW_BYTES_S
                    due.append(self._put(writers, copies, keep_s, ended=ended))
                else:
                    ended(now)
        return due

    def _recall(self, locations: Locations, now: float) -> None:
        """Those who need no lookup wait for none."""
        readers: list[Reader] = []
        remembered: dict[str, Found] = {}
        for reader in self._recalling:
            # Should the pages be gone, one lookup has to name them all.
            has_room = len(remembered) + len(reader.names) <= LOCATE_MAX_NAMES
            found = locations.find(reader.names, now) if has_room else None
            if found is None:
                self._reads.offer(reader)
            elif not reader.finished:
                readers.append(reader)
                remembered.update(zip(reader.names, found, strict=True))
        self._recalling.clear()
        if readers:
            self._ready.append(self._read(readers, remembered=remembered))
