"""A cluster's files and sites as their owner counts them, for `dws status` and the console.

A deployed site counts with the files of its active release, however these are stored. The cost grows with the
number of sites, and not with the number of files.
"""

from msgspec import Struct

from dws.doctor.rules.space import is_short_of_space
from dws.errors import Unavailable
from dws.primitives.plurals import counted
from dws.protocol.capacity import Capacity
from dws.protocol.limits import LIST_MAX_ENTRIES
from dws.protocol.messages import DEAD, JOINING, ClusterStatus, List
from dws.protocol.names import site_of
from dws.protocol.releases import is_state, read_state, state_name
from dws.sdk.calls import ClientCalls
from dws.tenancy.records import Domain
from dws.tenancy.space import space_document
from dws.tenancy.validation import unicode_host


class Sites(Struct):
    """Each site's domain, or else its folder, and the totals of the active releases."""

    names: list[str] = []
    files: int = 0
    size_bytes: int = 0


class Contents(Struct):
    """The current files, both uploaded and deployed.

    Attributes:
        free_bytes: The space for new files, with as many of their copies as the running disks can take.
        obstacle: Why uploads fail whatever space is free, or "".
    """

    files: int
    size_bytes: int
    free_bytes: int
    sites: list[str]
    space: dict[str, object]
    obstacle: str


def contents_of(status: ClusterStatus, sites: Sites) -> Contents:
    spaces = Capacity.of(status.servers, status.copies).spaces
    return Contents(
        status.files + sites.files, status.file_bytes + sites.size_bytes,
        Capacity(spaces, min(status.copies, len(spaces) or 1)).free_bytes, sites.names, cluster_space(status),
        _upload_obstacle(status) if len(spaces) < status.copies else "",
    )  # fmt: skip


def cluster_space(status: ClusterStatus) -> dict[str, object]:
    """Return what takes the space, as JSON. It advises a deletion only if space is short."""
    document = space_document(status.space, is_for_disks=True)
    return document if is_short_of_space(status) else document | {"remedy": None}


def _upload_obstacle(status: ClusterStatus) -> str:
    away = [it.name for it in status.servers if it.state in (DEAD, JOINING)]
    cause = f"{', '.join(away)} {'are' if away[1:] else 'is'} down" if away else "too few are in use"
    return f"uploads fail, because each file needs {counted(status.copies, 'disk')}, and {cause}"


async def read_sites(client: ClientCalls) -> Sites:
    """Return the sites. A domain that has only proxies is none. Raises DwsError."""
    sites, names = Sites(), dict[str, str]()
    for domain in (await client.internal.config()).in_use(Domain):
        if domain.prefix:
            names.setdefault(domain.prefix, unicode_host(domain.host))
    async for reply in client.internal.pager(List("/", "", LIST_MAX_ENTRIES, suffix=state_name(""))):
        pages = list(filter(None, await client.stat(it.name for it in reply.records if is_state(it.name))))
        # A read of such a page would fail only after its timeout.
        if offline := next((it for it in pages if not it.live_copies), None):
            raise Unavailable(f"the release list of {site_of(offline.record.name)}/ has no copy online")
        for name, data in (await client.get_many([it.record.name for it in pages])).items():
            folder = f"{site_of(name)}/"
            names.setdefault(folder, folder)
            if (release := read_state(data).current) and release.manifest:
                sites.files += release.files
                sites.size_bytes += release.size_bytes
    sites.names = list(names.values())
    return sites
