"""Verification of backups, which reads all that a restore would read, and needs no cluster."""

from collections.abc import Iterable, Iterator

from msgspec import Struct

from dws.backup.base.buffers import in_batches
from dws.backup.base.interface import BackupReader
from dws.backup.base.reporter import Reporter
from dws.backup.missing_blobs import check_backup
from dws.backup.stores.interface import StoreError
from dws.errors import DwsError, IntegrityError
from dws.primitives.digest_set import DigestSet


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
