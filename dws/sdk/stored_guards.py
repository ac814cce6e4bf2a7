"""Reading the guards that protect some pages. `dws.access.exposure` judges them."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Protocol

from dws.access.basic_auth import names_above
from dws.access.exposure import Guards, Transition, is_headers_file
from dws.access.site_rules import FILE_MAX_BYTES
from dws.errors import IntegrityError, NotFound, Unavailable
from dws.protocol.messages import PageStat


class _Client(Protocol):
    async def stat(self, names: Iterable[str]) -> list[PageStat | None]: ...
    async def get(self, name: str, *, version: int = 0, end: int | None = None) -> bytes: ...


class GuardReader:
    """A reader of guards, which downloads each version once."""

    def __init__(self, client: _Client) -> None:
        self._client = client
        self._contents: dict[tuple[str, int], bytes | None] = {}

    async def current_above(self, names: Iterable[str]) -> dict[str, int]:
        """Return the current versions of the `_headers` files and release states above some pages."""
        folders = {name[: name.rfind("/") + 1] for name in names}
        pages = await self._client.stat({guard for folder in folders for guard in names_above(folder)})
        return {page.record.name: page.record.version for page in pages if page}

    async def read(self, versions: Mapping[str, int]) -> dict[str, bytes | None]:
        """Return the content of each guard whose version is not 0, or None if it cannot be read."""
        wanted = [(name, version) for name, version in versions.items() if version]
        for name, version in (it for it in wanted if it not in self._contents):
            try:
                data = await self._client.get(name, version=version, end=FILE_MAX_BYTES + 1)
            except (IntegrityError, NotFound, Unavailable):
                data = None  # The caller may be about to repair this guard.
            self._contents[name, version] = data
        return {name: self._contents[name, version] for name, version in wanted}


def local_guards(files: Iterable[tuple[str, Path, int]]) -> dict[str, bytes]:
    """Return the content of the `_headers` files among the (page name, path, size) tuples of an upload."""
    contents = {}
    for name, path, _ in files:
        if is_headers_file(name):
            with path.open("rb") as stream:
                contents[name] = stream.read(FILE_MAX_BYTES + 1)
    return contents


async def pages_before_guards(
    client: _Client, guards: Mapping[str, bytes], stored: Sequence[str] = (), removed: Collection[str] = ()
) -> set[str]:
    """Return the pages that an upload must replace or remove before it stores its `guards`.

    A stored page whose password only changes must wait, or the old password would open its new content.
    """
    if not guards:
        return set()
    reader = GuardReader(client)
    before = await reader.read(await reader.current_above([*stored, *removed]))
    if not before or guards.items() <= before.items():
        return set()
    change = Transition(Guards(before), Guards({**before, **guards}))
    return {*filter(change.exposes, stored), *filter(change.widens, removed)}
