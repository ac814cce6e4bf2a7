"""The files that the console lists and sends: the stored files, or one release of a site.

Searching, sorting and paging a folder do a limited amount of work for each page."""

import re
import unicodedata
from bisect import bisect_left
from collections.abc import AsyncIterator, Iterator, Sequence
from typing import Final, Literal, NamedTuple

import msgspec

from dws.access.policy import Action
from dws.errors import BadRequest, NotFound, OverBound, Refused
from dws.protocol.limits import LIST_MAX_ENTRIES
from dws.protocol.messages import Record
from dws.protocol.names import Kind
from dws.protocol.releases import File, Release, blob_name, read_state, state_name
from dws.sdk.async_client import AsyncClient
from dws.sdk.transport.cache_loader import LoadingSection
from dws.web.base.link import ClusterLink
from dws.web.console.requests.caller import Caller

#: The memory of one file in a release's cached list, without its name.
_LISTED_FILE_BYTES: Final = 256
#: Most walks end after one page of the console, so the first request is small.
_FIRST_ENTRIES: Final = 128

_FileList = list[tuple[str, File]]

PAGE_ENTRIES: Final = 100
SORTED_MAX_ENTRIES: Final = 5_000
SEARCHED_MAX_FILES: Final = 20_000

_NUMBER: Final = re.compile(r"0*([0-9]+)")
#: Only the first numbers of a name are compared by value, which limits the work for a name.
_NUMBERS_MAX: Final = 16

#: A minus sign reverses the order.
Order = Literal["name", "-name", "size", "-size", "date", "-date"]
_SortKey = tuple[bool, float, str, str]


class Entry(NamedTuple):
    """A file, or a folder if the name ends with a slash.

    Attributes:
        page: The name of the page that stores the content.
        record: The metadata of a stored file. A release's files have none.
        version: The version of a stored file, or 0.
    """

    name: str
    size_bytes: int = 0
    modified_at: float = 0.0
    page: str = ""
    record: Record | None = None
    version: int = 0

    @property
    def is_folder(self) -> bool:
        return self.name.endswith("/")


class StoredFiles:
    def __init__(self, client: AsyncClient, caller: Caller) -> None:
        self._client = client
        self._caller = caller

    def check(self, name: str) -> None:
        """Raise an error unless the caller may read a file, or list a folder."""
        if name.endswith("/"):
            self._caller.check_folder(name)
        else:
            self._caller.check_file(name)

    def may_read(self, name: str) -> bool:
        return self._caller.may(Action.READ, name)

    async def files(self, names: Sequence[str]) -> list[Entry]:
        """Return the files with these names. Raises NotFound."""
        found = []
        for name, stat in zip(names, await self._client.stat(names), strict=True):
            if stat is None:
                raise NotFound(f"no such file: {name}")
            found.append(self._entry(stat.record))
        return found

    async def walk(self, prefix: str, after: str = "", *, is_recursive: bool) -> AsyncIterator[Entry]:
        """Yield the entries that start with `prefix`, in byte order. A recursive walk yields only files."""
        delimiter, limit, has_more = "" if is_recursive else "/", _FIRST_ENTRIES, True
        while has_more:
            listing = await self._client.listing(
                prefix, after=after, delimiter=delimiter, limit=limit, kinds={Kind.FILE}
            )
            for entry in sorted([*map(Entry, listing.folders), *map(self._entry, listing.records)]):
                yield entry
            after, limit, has_more = listing.last, LIST_MAX_ENTRIES, listing.more

    @staticmethod
    def _entry(record: Record) -> Entry:
        return Entry(record.name, record.size, record.modified, record.name, record, record.version)


class ReleaseFiles:
    """The files of a release that the caller may see. The methods are those of `StoredFiles`."""

    def __init__(self, caller: Caller, site: str, release: Release, files: _FileList) -> None:
        self._caller = caller
        self.site = site
        self.release = release
        self._files = files

    def check(self, name: str) -> None:
        if not name.startswith(self.site):
            raise BadRequest(f"{name[:80]!r} is not in the site {self.site}")
        self._caller.check_release(self.site, self.release, name[len(self.site) - 1 :])

    def may_read(self, name: str) -> bool:
        return self._caller.may_read_release(self.site, self.release, name[len(self.site) - 1 :])

    async def files(self, names: Sequence[str]) -> list[Entry]:
        found = []
        for name in names:
            index = self._index(name)
            if index == len(self._files) or self._files[index][0] != name:
                raise NotFound(f"no such file in release {self.release.number}: {name}")
            found.append(self._entry(*self._files[index]))
        return found

    async def walk(self, prefix: str, after: str = "", *, is_recursive: bool) -> AsyncIterator[Entry]:
        index = self._index(max(prefix, after))
        while index < len(self._files) and (name := self._files[index][0]).startswith(prefix):
            if is_recursive or (slash := name.find("/", len(prefix))) < 0:
                entry, index = self._entry(*self._files[index]), index + 1
            else:
                # "0" is the character after "/", so this skips the folder's contents.
                entry, index = Entry(name[: slash + 1]), self._index(f"{name[:slash]}0")
            if entry.name > after:
                yield entry

    def _index(self, name: str) -> int:
        return bisect_left(self._files, name, key=lambda pair: pair[0])

    def _entry(self, name: str, file: File) -> Entry:
        return Entry(name, file.size, self.release.made_at, blob_name(self.site[:-1], file.digest))


FileSource = StoredFiles | ReleaseFiles


class FileSources:
    def __init__(self, cluster: ClusterLink) -> None:
        self._cluster = cluster
        self._lists: LoadingSection[tuple[str, bytes], _FileList] = LoadingSection(cluster.cache)

    async def open(self, caller: Caller, name: str, site: str = "", release: int = 0) -> FileSource:
        """Return a release, or by default the stored files, after checking access to a file or folder."""
        if bool(site) != bool(release):
            raise BadRequest("the parameters `site` and `release` must be given together")
        source: FileSource = StoredFiles(self._cluster.client, caller)
        if site:
            source = await self._release(caller, caller.checked_site(site), release)
        source.check(name)
        return source

    async def _release(self, caller: Caller, site: str, number: int) -> ReleaseFiles:
        try:
            state = read_state(await self._cluster.client.get(state_name(site[:-1])))
        except NotFound:
            raise NotFound(f"the site {site} has no releases") from None
        release = state.kept_release(number)
        caller.check_release(site, release)
        if not release.manifest:
            raise Refused(f"release {number} has no files of its own; it shows the files stored in {site}")

        async def read() -> tuple[_FileList, int]:
            files = await self._cluster.site_files.files_below(site[:-1], release, site)
            return sorted(files.items()), sum(_LISTED_FILE_BYTES + len(name) for name in files)

        return ReleaseFiles(caller, site, release, await self._lists.load((site, release.manifest), read))


class FolderPage(NamedTuple):
    entries: list[Entry]
    cursor: str | None


class Search:
    """Finds the files and folders below `folder` whose own names contain a text, in any letter case.

    A text with a slash is compared with each file's path instead. `after` is the last file already searched.
    """

    def __init__(self, folder: str, text: str, after: str = "") -> None:
        self._folder = folder
        self._text = folded(text)
        self._previous = after

    def matches(self, file: Entry) -> Iterator[Entry]:
        """Yield the new matches among a file and the folders above it. Pass the files in byte order."""
        path = file.name.removeprefix(self._folder)
        previous, self._previous = self._previous, file.name
        if self._text not in folded(path):
            return
        *parents, own_name = path.split("/")
        folder = self._folder
        for parent in parents:
            folder += f"{parent}/"
            if not previous.startswith(folder) and self._text in folded(parent):
                yield Entry(folder)
        if "/" in self._text or self._text in folded(own_name):
            yield file


async def first_page(
    entries: AsyncIterator[Entry], search: Search | None, limit: int = PAGE_ENTRIES
) -> FolderPage:
    """Return the first entries or matches. A search may return none, and still have a cursor."""
    found: list[Entry] = []
    searched, last = 0, ""
    async for entry in entries:
        if len(found) >= limit or searched == SEARCHED_MAX_FILES:
            return FolderPage(found, last)
        found += search.matches(entry) if search else [entry]
        searched, last = searched + 1, entry.name
    return FolderPage(found, None)


async def sorted_page(
    entries: AsyncIterator[Entry], search: Search | None, order: Order, cursor: str
) -> FolderPage:
    """Return one page of all entries in an order, with folders first. Raises OverBound for too many.

    The cursor is a sort key, so adding or removing a file between two pages does not shift the others.
    """
    found, has_more = await first_page(entries, search, SORTED_MAX_ENTRIES)
    if has_more:
        limit = f"{SORTED_MAX_ENTRIES:,}" + (f" matches among {SEARCHED_MAX_FILES:,} files" if search else "")
        raise OverBound(f"there are too many entries to sort (limit: {limit})")
    is_reversed = order.startswith("-")
    by_key = {_sort_key(entry, order): entry for entry in found}
    keys = sorted(by_key, reverse=is_reversed)
    if cursor:
        try:
            last = msgspec.json.decode(cursor, type=_SortKey)
        except msgspec.DecodeError:
            raise BadRequest("the cursor does not belong to a sorted listing") from None
        keys = [key for key in keys if (key < last if is_reversed else key > last)]
    following = msgspec.json.encode(keys[PAGE_ENTRIES - 1]).decode() if len(keys) > PAGE_ENTRIES else None
    return FolderPage([by_key[key] for key in keys[:PAGE_ENTRIES]], following)


def _sort_key(entry: Entry, order: Order) -> _SortKey:
    value = {"name": 0, "size": entry.size_bytes, "date": entry.modified_at}[order.removeprefix("-")]
    # Decomposing puts "Ä" beside "A", and a number's length before its digits puts 9 before 10.
    letters = unicodedata.normalize("NFD", entry.name.rstrip("/").casefold())
    natural = _NUMBER.sub(lambda number: f"{len(number[1]):02}{number[1]}", letters, _NUMBERS_MAX)
    return entry.is_folder == order.startswith("-"), value, natural, entry.name


def folded(text: str) -> str:
    """Return a text without differences of case, or in how accents are encoded, which varies by system."""
    return unicodedata.normalize("NFC", text.casefold())
