"""Serves the reads of several callers with one lookup at the balancer, and one request per web server.

Each caller gets its pages from a single lookup, as soon as its own pages have arrived. A missing page fails
only the callers that requested it. Callers whose page has no working replica move to a separate operation, so
that the others neither wait nor read twice.
"""

from collections import deque
from collections.abc import Callable, Iterable
from math import inf
from operator import attrgetter
from typing import Any

from dws.client.batching.caller import Caller, SharedOperation
from dws.client.download import NOT_IN_SYNC, Corruption, Page, ReadPages, no_live_copy, not_found, replaced
from dws.client.locations import PageLocation
from dws.client.operation import Directory, Send, SimpleRequest
from dws.errors import BadRequest
from dws.protocol.limits import CHUNK_BYTES
from dws.protocol.messages import Located, Stat, Stated

#: A callback that receives the number of pages that each server has delivered since the last call.
OnServed = Callable[[dict[int, int]], None]


class ReadCaller(Caller):
    """A pending call that reads pages or their metadata, and shares its requests with other calls."""

    why = ""
    """The last error for one of this caller's pages."""
    digest = b""
    """If set, the caller reads one page and accepts only the content with this digest."""
    small: dict[str, bytes]
    large: list[Page]
    small_count: int
    """The number of pages that `small` will hold when the call is complete."""


def names_of(callers: Iterable[Caller]) -> list[str]:
    return list({name: None for caller in callers for name in caller.names})


class SharedRead(SharedOperation[ReadCaller], ReadPages):
    """Reads the pages of several concurrent callers with shared requests.

    Callers that must retry are moved to a new SharedRead, which the callback `begin` must run. `remembered`
    gives the servers of all the pages, if they are known, so that the balancer need not be asked.
    """

    def __init__(
        self,
        directory: Directory,
        readers: list[ReadCaller],
        begin: Callable[["SharedRead"], None],
        served: OnServed,
        remembered: dict[str, PageLocation] | None = None,
    ) -> None:
        deadlines = [reader.deadline for reader in readers]
        super().__init__(directory, max(deadlines), [])
        self.serve(readers)
        self._next_timeout_at = min(deadlines)
        self.is_looking = True
        """True while this read waits for the balancer to say which servers store its pages."""
        self._patience_s = max([reader.patience_s for reader in readers])
        self._progress_at = -inf
        self._begin = begin
        self._served = served
        self._found = remembered
        self._wanted_by: dict[str, list[ReadCaller]] = {}

    def start(self, now: float) -> list[Send]:
        if self._pause_until is not None:
            return []
        self._names = names_of(self.callers)
        return super().start(now)

    def _cached_locations(self, now: float) -> list[PageLocation] | None:
        return None if self._found is None else [self._found[name] for name in self._names]

    def _take_located(self, message: Located, now: float) -> list[Send]:
        self.is_looking = False
        if not message.later and None not in message.pages:
            return self.located(self._pages(message.pages), now)
        found = dict(zip(self._names, message.pages, strict=True))
        later = {self._names[each.index]: each for each in message.later}
        waiting = []
        for reader in list(self.callers):
            unheld = next((name for name in reader.names if name in later), None)
            if missing := [name for name in reader.names if found[name] is None]:
                reader.fail(not_found(missing))
            elif unheld is not None and not later[unheld].retry_s:
                reader.fail(no_live_copy(unheld, later[unheld]))
            elif unheld is not None:
                reader.why = NOT_IN_SYNC
                waiting.append(reader)
        if waiting:
            apart = self._split_off(waiting)
            apart.pause(now, max(each.retry_s for each in message.later))
            if apart is self:
                return []
        self._names = names_of(self.callers)
        return self.located(self._pages([found[name] for name in self._names]), now)

    def located(self, pages: list[Page], now: float) -> list[Send]:
        self._last_error = ""
        if not self._is_from_cache:
            pages = self._without_replaced(pages)
        wanted_by = self._wanted_by = {name: [] for name in self._names}
        for reader in self.callers:
            reader.small, reader.large, reader.small_count = {}, [], len(reader.names)
            for name in reader.names:
                wanted_by[name].append(reader)
        for page in pages:
            if page.size > CHUNK_BYTES:
                for reader in wanted_by[page.name]:
                    reader.large.append(page)
                    reader.small_count -= 1
        for reader in [reader for reader in self.callers if not reader.small_count]:
            reader.finish((reader.small, reader.large))
        # Read small pages first, so that they do not wait behind another caller's megabytes.
        return super().located(sorted(pages, key=attrgetter("size")), now)

    def _without_replaced(self, pages: list[Page]) -> list[Page]:
        """Fail the reads that require content which has been replaced. Return the pages still needed."""
        exact = [reader for reader in self.callers if reader.digest]
        if not exact:
            return pages
        digests = {page.name: page.digest for page in pages}
        for reader in exact:
            if digests[reader.names[0]] != reader.digest:
                reader.fail(replaced(reader.names[0]))
        wanted = set(names_of(self.callers))
        return [page for page in pages if page.name in wanted]

    def _advance(self, now: float) -> list[Send]:
        self._deliver_pages()
        if self.callers:
            return super()._advance(now)
        self.finish(None)
        return []

    def _deliver_pages(self) -> None:
        if self.sources:
            self._served(self.sources)
            self.sources = {}
        for name, body in self._got.items():
            for reader in self._wanted_by[name]:
                if reader.operation is self:
                    reader.small[name] = body
                    if len(reader.small) == reader.small_count:
                        reader.finish((reader.small, reader.large))
        self._got.clear()

    def release_links(self) -> None:
        super().release_links()
        if self.finished:
            # The coalescer keeps finished operations for a while, and they must not pin page data.
            self._wanted_by = {}

    def _readers_of(self, page: Page) -> list[ReadCaller]:
        return [reader for reader in self._wanted_by[page.name] if reader.operation is self]

    def _note_corrupt(self, page: Page, why: str) -> None:
        for reader in self._readers_of(page):
            reader.why = why

    def _fail_over(self, server: int, pages: list[Page], now: float, why: str) -> list[Send]:
        self._deliver_pages()
        lost = {page.name: page for page in pages if set(page.holders) <= {server}}
        stranded = {reader: page for page in lost.values() for reader in self._readers_of(page)}
        for reader, page in stranded.items():
            if not isinstance(reader.why, Corruption):
                reader.why = f"{why} for {page.name}"
        if stranded:
            apart = self._split_off(list(stranded))
            apart.again(now, "")
            if apart is self:
                self.directory.penalize(server, now)
                return []
        for name in lost:
            self._readings.pop(name, None)
        if source := self._sources.get(server):
            source.pages = deque(page for page in source.pages if page.name not in lost)
        return super()._fail_over(server, [page for page in pages if page.name not in lost], now, why)

    def _split_off(self, readers: list[ReadCaller]) -> "SharedRead":
        """Move `readers` to a new SharedRead and return it. If they are all of our callers, return `self`."""
        if len(readers) == len(self.callers):
            return self
        for reader in readers:
            reader.deadline = self.end_of(reader)
        apart = SharedRead(self.directory, readers, self._begin, self._served)
        apart._round = self._round
        self._begin(apart)
        return apart

    def _record_progress(self, now: float) -> None:
        super()._record_progress(now)
        self._progress_at = now

    def end_of(self, caller: ReadCaller) -> float:
        # Other callers' bytes count as progress, because on a slow link this caller's queue behind them.
        return max(caller.deadline, self._progress_at + caller.patience_s)

    def overdue(self, caller: ReadCaller, now: float) -> list[Send]:
        caller.fail(self.leaderless() or self._late(caller.names, self._last_error or caller.why))
        return []


class SharedStat(SharedOperation[ReadCaller], SimpleRequest):
    """Looks up page metadata for several callers in one request. A missing page yields None."""

    is_looking = True

    def __init__(self, directory: Directory, readers: list[ReadCaller]) -> None:
        self._names = names_of(readers)
        super().__init__(directory, max(reader.deadline for reader in readers), Stat(self._names))
        self.serve(readers)

    def finish(self, result: Any) -> None:
        if not isinstance(result, Stated) or len(result.pages) != len(self._names):
            self.fail(BadRequest("the balancer sent an unexpected reply to a stat request"))
            return
        super().finish(result)
        pages = dict(zip(self._names, result.pages, strict=True))
        for reader in list(self.callers):
            reader.finish([pages[name] for name in reader.names])
