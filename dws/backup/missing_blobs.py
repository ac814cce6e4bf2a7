"""Find the blobs (files stored under their digest) that a site's releases need but a cluster or backup lacks.

A blob counts as present if a page has its name and its digest. Whether that page has a live copy is not
checked here: `dws doctor` reports pages without copies separately.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from dws.backup.base.interface import BackupReader, Backups
from dws.backup.base.manifest import BackupEntry
from dws.errors import IntegrityError, NotFound, Refused
from dws.primitives.grouping import grouped
from dws.protocol.names import RELEASES_FOLDER
from dws.protocol.releases import SiteState, blob_name, missing_blobs, read_state, state_name
from dws.sdk.client import Client

#: Manifest parts that are fetched with one request. Each has up to 1 MiB.
_PARTS_AT_ONCE: Final = 32


#: Takes the name and the digest of a page in a backup, and returns its content or raises IntegrityError.
ReadPage = Callable[[str, str], bytes]


class IncompleteSite(NamedTuple):
    """A site with a release whose files are missing or damaged. `site` has no trailing slash."""

    site: str
    reason: str

    def text(self, where: str) -> str:
        return f"site {self.site}/ is incomplete in {where}: {self.reason}"


def incomplete_site(site: str, state: SiteState, missing: dict[int, set[bytes]]) -> IncompleteSite | None:
    if not missing:
        return None
    numbers = ", ".join(f"{number} (shown)" if number == state.shown else str(number) for number in missing)
    count = len(set().union(*missing.values()))
    blobs = "1 stored file is" if count == 1 else f"{count:,} stored files are"
    return IncompleteSite(site, f"{blobs} missing from release{'s' * (len(missing) > 1)} {numbers}")


class SiteBlobs:
    """Collects the digests of one site's release files while a backup is read entry by entry.

    In a backup, a site's files are adjacent and precede the page that lists its releases. When that page
    arrives, `site` and `digests` are complete, so only one site is in memory at a time.
    """

    def __init__(self) -> None:
        self.site = ""
        self.digests: set[bytes] = set()

    def add(self, entry: BackupEntry) -> bool:
        """Read the next entry of a backup, and add it to `digests` if it is a file of a site's release.
        Return True if it is the site's list of releases, which comes after all of the site's files."""
        site, folder, _ = entry.name.partition(RELEASES_FOLDER)
        if not folder:
            return False
        if site != self.site:
            self.site, self.digests = site, set()
        if entry.name == blob_name(site, digest := bytes.fromhex(entry.digest)):
            self.digests.add(digest)
        return entry.name == state_name(site)

    def missing(self, archive: Backups, state: SiteState, read: ReadPage) -> dict[int, set[bytes]]:
        """Return, by release, the digests missing from the backup. A bad manifest raises IntegrityError."""
        present = {digest for digest in self.digests if archive.has(digest.hex())}
        return missing_blobs(
            state, present, lambda some: ((it, read(blob_name(self.site, it), it.hex())) for it in some)
        )


def check_backup(
    archive: BackupReader, backup: str, is_wanted: Callable[[str], bool]
) -> Iterator[IncompleteSite]:
    """Yield each site whose releases lack files in a backup. `is_wanted` filters by page name."""
    blobs = SiteBlobs()
    for entry in archive.entries(backup):
        if not (blobs.add(entry) and is_wanted(entry.name)):
            continue
        try:
            state = read_state(archive.read(entry.digest))
            missing = blobs.missing(archive, state, lambda name, digest: archive.read(digest))
            if found := incomplete_site(blobs.site, state, missing):
                yield found
        except (IntegrityError, Refused) as error:
            yield IncompleteSite(blobs.site, str(error))


def missing_in_cluster(client: Client, site: str, state: SiteState) -> dict[int, set[bytes]]:
    """Return the digests of a site's release files that the cluster lacks, by release number."""
    records = client.list(blob_name(site, b""))
    present = {record.digest for record in records if record.name == blob_name(site, record.digest)}
    return missing_blobs(state, present, partial(_read_from_cluster, client, site))


def check_site(client: Client, site: str) -> IncompleteSite | None:
    """Return what is wrong with a site in the cluster, or None if it is complete or has no releases."""
    try:
        before = _current_state(client, site)
        missing = missing_in_cluster(client, site, before)
        after = _current_state(client, site)
    except IntegrityError as error:
        return IncompleteSite(site, str(error))
    # A deploy may have dropped a release during the check, and removed its blobs.
    return incomplete_site(
        site, after, {number: missing[number] for number in missing if after.release(number)}
    )


def _current_state(client: Client, site: str) -> SiteState:
    try:
        return read_state(client.get(state_name(site)))
    except NotFound:
        return SiteState()


def _read_from_cluster(client: Client, site: str, digests: Sequence[bytes]) -> Iterator[tuple[bytes, bytes]]:
    for group in grouped(digests, _PARTS_AT_ONCE):
        names = {blob_name(site, digest): digest for digest in group}
        try:
            pages = client.get_many(list(names))
        except NotFound:
            pages = {}
            for name in names:
                with suppress(NotFound):  # the caller reports an omitted blob as missing
                    pages[name] = client.get(name)
        yield from ((names[name], data) for name, data in pages.items())
