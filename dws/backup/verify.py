"""Verification of backups, which reads all that a restore would read, and needs no cluster.

It also finds the blobs (files stored under their digest) that a site's releases need but a backup lacks.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import cast

from msgspec import Struct

from dws.backup.base.buffers import in_batches
from dws.backup.base.interface import BackupReader, Backups, Reporter
from dws.backup.base.manifest import BackupEntry
from dws.backup.stores.interface import StoreError
from dws.deploy.blobs import IncompleteSite, incomplete_site
from dws.errors import DwsError, IntegrityError, Refused
from dws.primitives.digest_set import DigestSet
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


class Damage(Struct):
    """Something that cannot be restored. `name` is a page or a site, or "" for the whole backup."""

    backup: str
    name: str
    text: str


def find_damage(archive: BackupReader, backups: Iterable[str], reporter: Reporter) -> Iterator[Damage]:
    """Yield all damage to these backups. Content that several of them share is read once."""
    try:
        for backup in archive.missing():
            yield Damage(backup, "", f"backup {backup} is missing from {archive.location}")
        archive.baseline()
    except IntegrityError as error:
        yield Damage("", "", str(error))
    intact = DigestSet()
    for backup in backups:
        try:
            yield from _damage_in(archive, backup, intact, reporter)
        except StoreError:
            raise
        except DwsError as error:
            yield Damage(backup, "", str(error))


def _damage_in(archive: BackupReader, backup: str, intact: DigestSet, reporter: Reporter) -> Iterator[Damage]:
    end = archive.end(backup)
    reporter.begin(f"verify {backup}", end.pages + end.locked_versions, end.bytes + end.locked_bytes)
    archive.key_file(backup)
    archive.select(backup)
    for group in in_batches(archive.versions(backup), lambda entry: entry):
        unread = [(entry, copy) for entry in group if (copy := archive.copy_id(entry.digest)) not in intact]
        checked = set(archive.read_many(entry.digest for entry, _ in unread))
        for entry, copy in unread:
            try:
                if entry.digest not in checked:
                    archive.check(entry.digest)
                intact.add(copy)
            except IntegrityError as error:
                yield Damage(backup, entry.name, str(error))
        reporter.advance(len(group), sum(entry.size for entry in group))
    for site in check_backup(archive, backup, lambda name: True):
        yield Damage(backup, f"{site.site}/", site.reason)
