"""Notices the first upload into a folder that anyone can read, although nobody has made it public.

Such a folder is often a typo in the name of a private bucket. Only clusters with keys are checked.
"""

import shlex
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Final, Protocol

from dws.access.visibility import is_open_by_default
from dws.errors import DwsError
from dws.protocol.messages import FolderUsage
from dws.protocol.namespace import Kind, kind_of
from dws.sdk.inputs.file_scan import names_text
from dws.tenancy.config import ClusterConfig
from dws.tenancy.history import folder_of
from dws.tenancy.records import ROOT

_REMEMBERED_FOLDERS_MAX: Final = 10_000


class _Internals(Protocol):
    async def usage_of(self, folders: list[str]) -> list[FolderUsage]: ...
    async def config(self) -> ClusterConfig: ...


class _Client(Protocol):
    @property
    def internal(self) -> _Internals: ...


async def new_open_folders(
    client: _Client, names: Collection[str], own_pages: Mapping[str, int] | None = None
) -> list[str]:
    """Return the top-level folders of `names` that are new, and are public only by default.

    A folder is new if it has only the caller's pages. `own_pages` has their number for each folder.
    """
    folders = sorted(set(map(folder_of, names)))
    usage = zip(folders, await client.internal.usage_of(folders), strict=True)
    new = {folder for folder, used in usage if used.pages <= (own_pages or {}).get(folder, 0)}
    return (
        open_folders(await client.internal.config(), (it for it in names if folder_of(it) in new))
        if new
        else []
    )


def open_folders(config: ClusterConfig, names: Iterable[str]) -> list[str]:
    """Return the top-level folders in which some of these names are public only by default."""
    return sorted({folder_of(name) for name in names if is_open_by_default(config, name)})


def _plain_command(*arguments: str) -> str:
    return shlex.join(["dws", *arguments])


def warning_for(folders: list[str], command_text: Callable[..., str] = _plain_command) -> str:
    """Return a warning that anyone can read these folders, or "" for an empty list."""
    if not folders:
        return ""
    shown = names_text(["the top-level files" if it == ROOT else f"/{it}/" for it in folders])
    command = command_text("bucket", "set", folders[0] if len(folders) == 1 else ROOT, "--private")
    text = f"anyone can read {shown} over HTTP without a key, because this cluster is public by default"
    return f"{text}; to change that, run `{command}`"


def failed_check(error: DwsError) -> str:
    return f"could not check who can read this upload: {error}"


class FirstUploads:
    """Checks each top-level folder once, after a client's first put there.

    A check before the put would let later puts overtake it. The client's own pages are counted instead, so
    that a folder is recognized as new even if several puts fill it at once. Threads may share an instance:
    a race can only repeat or omit a warning.
    """

    def __init__(self) -> None:
        self._own_pages: dict[str, int] = {}
        self._checked: set[str] = set()

    def begin(self, names: Iterable[str]) -> list[str]:
        """Record the start of a put, and return the names whose folders were not checked yet."""
        if len(self._own_pages) > _REMEMBERED_FOLDERS_MAX:
            self._own_pages, self._checked = {}, set()
        unchecked = []
        for name in filter(lambda it: kind_of(it) is Kind.FILE, names):
            folder = folder_of(name)
            self._own_pages[folder] = self._own_pages.get(folder, 0) + 1
            if folder not in self._checked:
                unchecked.append(name)
        return unchecked

    async def warning(self, client: _Client, names: list[str], are_all_new: bool) -> str:
        """Check the names from `begin` after their put has succeeded. Return a warning, or ""."""
        names = [it for it in names if folder_of(it) not in self._checked]
        self._checked.update(map(folder_of, names))
        try:
            return warning_for(await new_open_folders(client, names, self._own_pages)) if are_all_new else ""
        except DwsError as error:
            return failed_check(error)
