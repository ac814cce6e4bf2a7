"""The iterator behind every listing of pages or versions.

It continues each partial reply and keeps only the wanted kinds of page. An internal folder without any of
those kinds costs at most one request, however many pages it has.
"""

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import TYPE_CHECKING, Final, Generic, Self, TypeVar

from msgspec.structs import replace

from dws.protocol.limits import LIST_MAX_ENTRIES
from dws.protocol.messages import List, Listing, Record, VersionList, Versions
from dws.protocol.names import ALL_KINDS, CONFIG_PREFIX, Kinds, kind_of, unwanted_folder
from dws.sdk.transport.thread_runner import complete

if TYPE_CHECKING:
    from dws.tenancy.config import ClusterConfig

_Request = TypeVar("_Request", List, Versions)
_Reply = TypeVar("_Reply", Listing, VersionList)
#: Called once with each internal folder that a listing leaves out.
OnSkip = Callable[[str], None] | None

_LAST_CHARACTER: Final = "\U0010ffff"


class _Paging(ABC, Generic[_Request, _Reply]):
    """An iterator over the replies to a request. Any reply may be empty. A blocking client can use `for`.

    Attributes:
        request: The request for the next reply.
        more: False after the last reply.
    """

    def __init__(
        self, ask: Callable[[_Request], Awaitable[_Reply]], request: _Request, kinds: Kinds = ALL_KINDS,
        on_skip: OnSkip = None,
    ) -> None:  # fmt: skip
        self.request: _Request = request
        self.more = True
        self._ask: Callable[[_Request], Awaitable[_Reply]] = ask
        self._kinds, self._on_skip = kinds, on_skip
        self._skipped = ""

    @abstractmethod
    async def _fetch(self) -> _Reply:
        """Return the next reply without the unwanted pages, and move `request` past it."""

    @abstractmethod
    async def next_records(self) -> list[Record]:
        """Return the records of the next reply."""

    def skip_to(self, after: str) -> None:
        """Continue with the first page whose name sorts after `after`."""
        self.request = replace(self.request, after=after)
        if isinstance(self.request, Versions):
            self.request.after_version = 0

    def skip_folder(self, folder: str) -> None:
        self.skip_to(max(self.request.after, folder + _LAST_CHARACTER))

    async def next(self) -> _Reply:
        reply = await self._fetch()
        reply.folders = [it for it in reply.folders if not unwanted_folder(it, self._kinds)]
        self.more = reply.more
        if folder := unwanted_folder(self.request.after, self._kinds):
            self.skip_folder(folder)
        return reply

    async def records(self) -> AsyncIterator[Record]:
        while self.more:
            for record in await self.next_records():
                yield record

    def __iter__(self) -> Iterator[_Reply]:
        while self.more:
            yield complete(self.next())

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> _Reply:
        if not self.more:
            raise StopAsyncIteration
        return await self.next()

    def _keeps(self, name: str, record: Record | None) -> bool:
        if kind_of(name, record.size if record else 0) in self._kinds:
            return True
        if self._on_skip and (folder := unwanted_folder(name, self._kinds)) not in ("", self._skipped):
            self._skipped = folder
            self._on_skip(folder)
        return False


class Pager(_Paging[List, Listing]):
    async def _fetch(self) -> Listing:
        reply = await self._ask(self.request)
        self.skip_to(reply.last)
        return replace(reply, records=[it for it in reply.records if self._keeps(it.name, it)])

    async def next_records(self) -> list[Record]:
        return (await self.next()).records


class VersionPager(_Paging[Versions, VersionList]):
    async def _fetch(self) -> VersionList:
        reply = await self._ask(self.request)
        self.request = replace(self.request, after=reply.after, after_version=reply.after_version)
        return replace(reply, versions=[it for it in reply.versions if self._keeps(it.name, it.record)])

    async def next_records(self) -> list[Record]:
        return [it.record for it in (await self.next()).versions if it.record]


async def read_config(ask: Callable[[List], Awaitable[Listing]], known: "ClusterConfig") -> "ClusterConfig":
    """Return the current configuration. If the balancer remembers `known`, it sends only what has changed."""
    request = List(CONFIG_PREFIX, "", LIST_MAX_ENTRIES, since=known.checksum)
    first = await (pager := Pager(ask, request)).next()
    if first.gone is not None:
        return known.updated(first.records, first.gone)
    pages = first.records + [it async for it in pager.records()]
    config = known.updated(pages, known.pages.keys() - {it.name for it in pages})
    if first.config in (None, config.checksum):
        return config
    # Pages changed between two replies. The balancer would not recognize the checksum of that mixture.
    changes = await ask(replace(request, since=first.config))
    return config if changes.gone is None else config.updated(changes.records, changes.gone)
