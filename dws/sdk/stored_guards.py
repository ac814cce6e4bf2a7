"""Reading the guards that protect some pages. `dws.routing.readers` judges them."""

from collections.abc import Iterable, Mapping
from itertools import groupby
from typing import Protocol

from dws.access.basic_auth import names_above
from dws.access.guard_files import is_headers_file
from dws.access.site_rules import FILE_MAX_BYTES
from dws.errors import IntegrityError, NotFound, Unavailable
from dws.primitives.grouping import grouped
from dws.protocol.limits import LOCATE_MAX_NAMES
from dws.protocol.messages import PageStat
from dws.protocol.names import name_error
from dws.protocol.urls import is_rules_file
from dws.tenancy.config import is_in_site
from dws.tenancy.records import Bucket


def guards_above(names: Iterable[str]) -> list[str]:
    """Return the names of the rule files and release states that may exist above some pages."""
    folders = {name[: name.rfind("/") + 1] for name in names}
    guards = {guard for folder in folders for guard in names_above(folder)}
    redirects = {it.removesuffix("_headers") + "_redirects" for it in guards if is_headers_file(it)}
    return sorted(guards | {it for it in redirects if not name_error(it)})


class _Client(Protocol):
    async def stat(self, names: Iterable[str]) -> list[PageStat | None]: ...
    async def get(self, name: str, *, version: int, end: int) -> bytes: ...


class GuardReader:
    """Downloads versions of guards, each only once.

    Args:
        origins: For the name and version of a guard that a move would create, the name that it has now.
    """

    def __init__(
        self, client: _Client, buckets: Mapping[str, Bucket],
        origins: Mapping[tuple[str, int], str] | None = None,
    ) -> None:  # fmt: skip
        self._client = client
        self._buckets = buckets
        self._origins = origins or {}
        self._contents: dict[tuple[str, int], bytes | None] = {}

    async def current_above(self, names: Iterable[str]) -> dict[str, int]:
        """Return the current versions of the guards above some pages."""
        versions: dict[str, int] = {}
        folders = (folder for folder, _ in groupby(name[: name.rfind("/") + 1] for name in names))
        for some in grouped(folders, LOCATE_MAX_NAMES):
            pages = await self._client.stat(guards_above(some))
            versions |= {it.record.name: it.record.version for it in pages if it}
        return versions

    async def files_above(self, names: Iterable[str]) -> dict[str, bytes | None]:
        """Return the current rule files and release states above some pages, as `Readers` takes them."""
        return await self.contents(await self.current_above(names))

    async def contents(
        self, versions: Mapping[str, int], new: Mapping[str, bytes] | None = None
    ) -> dict[str, bytes | None]:
        """Return those of some versions and `new` files that apply, as `Readers` takes them."""
        names = (it for it in versions if versions[it] and self._applies(it))
        contents = {name: await self._content(name, versions[name]) for name in names}
        return contents | {name: data for name, data in (new or {}).items() if self._applies(name)}

    def unreadable(self, guards: Iterable[str]) -> dict[str, None]:
        """Return those of some guards that apply, as files whose content is lost."""
        return dict.fromkeys(filter(self._applies, guards))

    async def _content(self, name: str, version: int) -> bytes | None:
        """Return None if a guard is unreadable, and so blocks its pages."""
        name = self._origins.get((name, version), name)
        if (name, version) not in self._contents:
            try:
                data = await self._client.get(name, version=version, end=FILE_MAX_BYTES + 1)
            except (IntegrityError, NotFound, Unavailable):
                data = None
            self._contents[name, version] = data
        return self._contents[name, version]

    def _applies(self, guard: str) -> bool:
        return not is_rules_file(guard) or is_in_site(self._buckets, guard)
