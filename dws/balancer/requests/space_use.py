"""Reads from the catalog's totals what takes the space. The cost does not depend on the number of files."""

from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from dws.balancer.members.load import LoadTracker
from dws.catalog.catalog import Catalog
from dws.catalog.layout import FOLDERS
from dws.catalog.tables import end_of
from dws.catalog.tenants import charged_folder
from dws.protocol.messages import SpaceUse
from dws.tenancy.space import SpacePart, full_disks_advice, largest_part, sizes_of

#: The top-level folders that one report examines.
_FOLDERS_PER_REPORT: Final = 200


def _counted_space(catalog: Catalog) -> SpaceUse:
    totals = catalog.totals
    return SpaceUse(
        totals.file_bytes, totals.kept_bytes, totals.release_bytes, totals.parts_bytes,
        keeps_versions=bool(catalog.tenants.tracked),
    )  # fmt: skip


def measured_space(catalog: Catalog, loads: LoadTracker, copies: int) -> SpaceUse:
    """Return the cluster's space, with what the disks store beyond the catalog, but without a folder."""
    beats = [it.beat for it in loads.servers.values() if it.beat]
    use = replace(_counted_space(catalog), metadata_bytes=sum(it.metadata_bytes for it in beats))
    if not any(it.strays for it in catalog.inventories.values()):
        return use
    stored_bytes = sum(it.bytes_stored for it in beats)
    wanted_bytes = sum(group.size_bytes * len(key.holders) for key, group in catalog.groups.items())
    return replace(use, obsolete_bytes=max(0, stored_bytes - wanted_bytes) // copies)


def full_advice(catalog: Catalog, names: Iterable[str], cluster: SpaceUse | None = None) -> str:
    """Return how to make room for pages that find the disks full."""
    folder = next(filter(None, map(charged_folder, names)), None)
    own = catalog.tenants.space_of(folder) if folder else SpaceUse()
    return full_disks_advice(own, cluster or _counted_space(catalog))


class SpaceReporter:
    """Reports the cluster's space, with the top-level folder that has the most of the largest part.

    If there are many folders, each report examines some more, and names the best one that is known so far.
    """

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog
        self._folder = ""
        self._next_key = FOLDERS

    def report(self, loads: LoadTracker, copies: int) -> SpaceUse:
        use, tenants = measured_space(self._catalog, loads, copies), self._catalog.tenants
        if (part := largest_part(use)) is None:
            return use
        sizes = {it: self._size_bytes(it, part) for it in (self._folder, *self._next_folders())}
        self._folder = max(sizes, key=sizes.__getitem__)
        if not sizes[self._folder]:
            return use
        return replace(
            use, folder=self._folder, keeps_versions=tenants.policy_of(self._folder).keeps_versions
        )

    def _next_folders(self) -> list[str]:
        self._catalog.tenants.folders.flush()
        rows = self._catalog.tables.read(self._next_key, end_of(FOLDERS), _FOLDERS_PER_REPORT)
        self._next_key = rows[-1][0] + b"\0" if len(rows) == _FOLDERS_PER_REPORT else FOLDERS
        return [key.removeprefix(FOLDERS).decode() for key, _ in rows]

    def _size_bytes(self, folder: str, part: SpacePart) -> int:
        tenants = self._catalog.tenants
        if part is SpacePart.HISTORY:
            return tenants.usage_of(folder).kept_bytes  # with what a removed bucket has left
        return sizes_of(tenants.space_of(folder))[part]
