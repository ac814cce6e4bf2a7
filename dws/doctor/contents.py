"""A cluster's files and sites as their owner counts them, for `dws status` and the console.

A deployed site counts with the files of its active release, however these are stored. The cost grows with the
number of sites, and not with the number of files.
"""

from msgspec import Struct

from dws.errors import Unavailable
from dws.protocol.capacity import Capacity
from dws.protocol.limits import LIST_MAX_ENTRIES
from dws.protocol.messages import ClusterStatus, List
from dws.protocol.names import site_of
from dws.protocol.releases import is_state, read_state, state_name
from dws.sdk.calls import ClientCalls
from dws.tenancy.config import ClusterConfig
from dws.tenancy.records import DOMAINS
from dws.tenancy.space import space_document
from dws.tenancy.validation import unicode_host


class Sites(Struct):
    """Each site's domain, or else its folder, and the totals of the active releases."""

    names: list[str] = []
    files: int = 0
    size_bytes: int = 0


class Contents(Struct):
    """The current files, both uploaded and deployed. `free_bytes` allows for the copies of new files."""

    files: int
    size_bytes: int
    free_bytes: int
    sites: list[str]
    space: dict[str, object]


def contents_of(status: ClusterStatus, sites: Sites) -> Contents:
    return Contents(
        status.files + sites.files, status.file_bytes + sites.size_bytes,
        Capacity.of(status.servers, status.copies).free_bytes, sites.names,
        space_document(status.space, is_for_disks=True),
    )  # fmt: skip


async def read_sites(client: ClientCalls) -> Sites:
    """Return the sites, including domains that have only proxies. Raises DwsError."""
    sites, names = Sites(), dict[str, str]()
    for domain in ClusterConfig(await client.internal.records(DOMAINS)).domains.values():
        if domain.prefix or domain.is_for_proxies:
            names.setdefault(domain.prefix or domain.host, unicode_host(domain.host))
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
