"""Find the blobs (files stored under their digest) that a site's releases need but a backup lacks."""

from collections.abc import Callable, Iterator
from typing import cast

from dws.backup.base.interface import BackupReader, Backups
from dws.backup.base.manifest import BackupEntry
from dws.deploy.completeness import IncompleteSite, incomplete_site
from dws.errors import IntegrityError, Refused
from dws.protocol.names import RELEASES_FOLDER
from dws.protocol.releases import SiteState, blob_name, missing_blobs, read_state, state_name

#: Takes the name and the digest of a page in a backup, and returns its content or raises IntegrityError.
ReadPage = Callable[[str, str], bytes]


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

    def missing(
        self, archive: Backups, state: SiteState, read: ReadPage | None = None
    ) -> dict[int, set[bytes]]:
        """Return, by release, the digests missing from the backup. A bad manifest raises IntegrityError.

        Only an archive that is not a `BackupReader` needs `read`.
        """
        read = read or (lambda name, digest: cast(BackupReader, archive).read(digest))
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
            missing = blobs.missing(archive, state)
            if found := incomplete_site(blobs.site, state, missing):
                yield found
        except (IntegrityError, Refused) as error:
            yield IncompleteSite(blobs.site, str(error))
