"""Checks that restoring a site's earlier releases, or the time before them, publishes no protected file."""

import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress

from dws.access.basic_auth import password_files_for
from dws.access.comparison import Comparison
from dws.access.exposure import is_password_file, may_protect
from dws.access.replaced_pages import is_public
from dws.access.site_rules import FILE_MAX_BYTES
from dws.access.visibility import Visibility, published_at, visibility
from dws.errors import IntegrityError, NotFound, Unavailable
from dws.hazards import Unsafe, exposure
from dws.protocol.names import CONFIG_PREFIX
from dws.protocol.namespace import FILES
from dws.protocol.releases import (
    GRACE_COMPARED_MAX,
    File,
    Release,
    SiteState,
    blob_name,
    read_manifest,
    read_part,
    read_state,
    state_name,
)
from dws.runtime.spill import SpilledList
from dws.sdk.calls import ClientCalls
from dws.sdk.paging import pages_of
from dws.sdk.secret_search import StoredFile
from dws.tenancy.config import ClusterConfig, is_in_site

#: Returns the content of a file of a release, given its digest.
ReadBlob = Callable[[bytes], Awaitable[bytes]]


async def check_unpublished(
    client: ClientCalls, site: str, planned: Mapping[str, int], domains_since: float
) -> None:
    """Raise Refused if a domain would serve a private file of the folder `site`, once no release hides it.

    Args:
        planned: The versions that pages get in the same change. 0 stands for a removal.
        domains_since: Only domains that were added after this Unix time count.
    """
    config = ClusterConfig(await client.internal.records(CONFIG_PREFIX))
    hosts = [it for it in published_at(config, site) if config.domains[it].created_at >= domains_since]
    if not hosts:
        return

    def check(name: str, version: int) -> None:
        if not version or not may_protect(state_name(site[:-1]), name):
            return
        for host in hosts:
            if visibility(config, name, host) is Visibility.PUBLISHED:
                text = f"without the releases of {site}, {host} would serve the private file {name}"
                raise Unsafe([exposure(text, f"run `dws domain rm {host}` first")])

    for name, version in planned.items():
        check(name, version)
    async for record in pages_of(client, site, FILES).records():
        check(record.name, planned.get(record.name, record.version))


async def opened_paths(
    client: ClientCalls, site: str, earlier: SiteState | None, planned: Mapping[str, int],
    read_earlier: ReadBlob | None = None,
) -> list[str]:  # fmt: skip
    """Return the paths that would lose their password and become public if `earlier` were restored.

    Args:
        planned: As in `check_unpublished`.
        read_earlier: Reads the files of the earlier release, if they are not in the cluster.
    """
    read = _blob_reader(client, site, planned)

    async def stored_password_files(names: Iterable[str]) -> dict[str, bytes]:
        files = (it for it in names if is_password_file(it) and is_in_site(config.buckets, it))
        return {it: await client.get(it, version=planned.get(it, 0), end=FILE_MAX_BYTES + 1) for it in files}

    manifest = earlier.current.manifest if earlier and earlier.current else b""
    try:
        live = read_state(await client.get(state_name(site))).current
        if live is None or live.is_open or live.manifest in (b"", manifest):
            return []
        _, before = await _release_files(site, live.manifest, read)
    except (IntegrityError, NotFound, Unavailable):
        return []  # Going back is how a removed or damaged site is repaired.
    if not before:
        return []
    config = ClusterConfig(await client.internal.records(CONFIG_PREFIX))
    names: Iterable[str]
    if manifest:
        names, after = await _release_files(site, manifest, read_earlier or read)
    else:
        names = plain = SpilledList(list[str])
        async for listing in pages_of(client, f"{site}/", FILES):
            plain.extend(it.name for it in listing.records if it.name not in planned)
        plain.extend(name for name, version in planned.items() if version and name.startswith(f"{site}/"))
        after = await stored_password_files(names)
    above = (it.record.name for it in await client.stat(password_files_for(site)) if it and site)
    outer = await stored_password_files([name for name in above if planned.get(name) != 0])
    comparison = Comparison(config, site, outer, before, after)
    for name in names:
        if may_protect(state_name(site), name):
            comparison.add(name.removeprefix(site))
    return sorted(path for path in comparison.unprotected if is_public(config, site + path))


async def returning_paths(client: ClientCalls, site: str, planned: Mapping[str, int]) -> set[str]:
    """Return the files that a live site would serve again with the earlier releases in `planned`."""

    async def read(name: str) -> bytes:
        return await client.get(name, version=planned.get(name, 0))

    async def parts_of(releases: Iterable[Release | None]) -> set[bytes]:
        manifests = [await read(blob_name(site, it.manifest)) for it in releases if it and it.manifest]
        return {part for it in manifests for part in read_manifest(it).parts}

    async def only_in(parts: set[bytes], others: set[bytes]) -> set[str]:
        paths = {path for it in parts - others for path in read_part(await read(blob_name(site, it)))}
        for part in others if paths else ():
            paths -= read_part(await read(blob_name(site, part))).keys()
        return paths

    live, earlier = read_state(await client.get(state_name(site))), read_state(await read(state_name(site)))
    active, now = await parts_of([live.current]), time.time()
    replaced = await parts_of(live.in_grace(now)[:GRACE_COMPARED_MAX])
    revived = await only_in(await parts_of(earlier.in_grace(now)[:GRACE_COMPARED_MAX]), active | replaced)
    return revived | await only_in(await parts_of([earlier.current]), active)


async def unreviewed_files(
    client: ClientCalls, site: str, planned: Mapping[str, int]
) -> dict[str, StoredFile]:
    """Return the files that may be secrets in the release that `planned` activates, unless they are live."""
    earlier = read_state(await client.get(state_name(site), version=planned[state_name(site)])).current
    if not (earlier and earlier.manifest) or earlier.secret_files == ():
        return {}
    read, live = _blob_reader(client, site, planned), dict[str, File]()
    with suppress(IntegrityError, NotFound, Unavailable):  # The site may be removed or damaged.
        if (active := read_state(await client.get(state_name(site))).current) and active.manifest:
            live = await _files_of(active.manifest, read)
    files = (await _files_of(earlier.manifest, read)).items() - live.items()
    blobs = ((path, StoredFile.in_release(site, it)) for path, it in files if earlier.may_be_secret(path))
    return {site + path: it._replace(version=planned.get(it.page, 0)) for path, it in blobs}


async def _release_files(site: str, manifest: bytes, read: ReadBlob) -> tuple[list[str], dict[str, bytes]]:
    """Return the names of a release's files, and the content of its password files."""
    files = {site + path: file for path, file in (await _files_of(manifest, read)).items()}
    return list(files), {name: await read(files[name].digest) for name in files if is_password_file(name)}


async def _files_of(manifest: bytes, read: ReadBlob) -> dict[str, File]:
    parts = read_manifest(await read(manifest)).parts
    return {path: file for part in parts for path, file in read_part(await read(part)).items()}


def _blob_reader(client: ClientCalls, site: str, planned: Mapping[str, int]) -> ReadBlob:
    return lambda digest: client.get(name := blob_name(site, digest), version=planned.get(name, 0))
