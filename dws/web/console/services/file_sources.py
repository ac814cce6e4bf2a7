"""The places whose files the console lists and sends: the stored files, or one release of a site."""

from bisect import bisect_left
from collections.abc import AsyncIterator, Sequence
from typing import Final, NamedTuple

from dws.access.principal import Action
from dws.errors import BadRequest, NotFound, Refused
from dws.protocol.limits import LIST_MAX_ENTRIES
from dws.protocol.messages import Record
from dws.protocol.namespace import Kind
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
