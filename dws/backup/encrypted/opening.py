"""Opens the encrypted backups in a store, with the threads, temporary index and lock that they need."""

from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager

from dws.backup.encrypted.keys import RecoveryKey, WriteKey
from dws.backup.encrypted.layout import SNAPSHOTS, is_leftover, is_object
from dws.backup.encrypted.lock import WriterLock
from dws.backup.encrypted.metadata import MetadataStore
from dws.backup.encrypted.parallel import request_pool
from dws.backup.encrypted.reader import EncryptedBackups, EncryptedReader
from dws.backup.encrypted.scratch import scratch_database
from dws.backup.encrypted.writer import EncryptedWriter
from dws.backup.stores.interface import Store
from dws.errors import ConfigError
from dws.protocol.names import RESERVED_PREFIX
from dws.tenancy.history import folder_of
from dws.tenancy.records import ROOT


@contextmanager
def reading(store: Store, key: RecoveryKey, prefixes: Sequence[str] = ()) -> Iterator[EncryptedReader]:
    with closing(store), scratch_database() as database, request_pool() as pool:
        yield EncryptedReader(store, key, database, pool, _needed_folders(prefixes))


def _needed_folders(prefixes: Sequence[str]) -> set[str] | None:
    """Return the top-level folders whose entries a restore of these prefixes needs, or None for all.

    The configuration and the files in `/` are always among them, because they may protect any page.
    """
    always = {ROOT, folder_of(RESERVED_PREFIX)}
    named = {folder_of(prefix.rstrip("/") + "/") for prefix in prefixes}
    return named | always if named and named.isdisjoint(always) else None


@contextmanager
def writing(store: Store, key: WriteKey, *, only_prunes: bool = False) -> Iterator[EncryptedWriter]:
    metadata = MetadataStore(store, key)
    with closing(store):
        _check_ours(metadata)
        with (
            WriterLock(metadata, only_prunes=only_prunes) as lock,
            scratch_database() as database,
            request_pool() as pool,
        ):
            yield EncryptedWriter(metadata, lock, database, pool)


@contextmanager
def inspecting(store: Store, key: WriteKey) -> Iterator[EncryptedBackups]:
    """Open only the manifests, which needs neither the recovery key nor the writer's lock."""
    with closing(store), scratch_database() as database, request_pool() as pool:
        yield EncryptedBackups(MetadataStore(store, key), database, pool)


def _check_ours(metadata: MetadataStore) -> None:
    """Raise DwsError if the store has backups for another key, or has no backups but other files."""
    store = metadata.store
    if snapshots := [each.name for each in store.list(SNAPSHOTS) if is_object(each.name)]:
        remedy = "use another prefix or directory, or `dws backup-key --existing --replace` with that key"
        metadata.check_key(snapshots, remedy)
    else:
        for name, size_bytes, _ in store.list():
            if size_bytes and not (is_object(name) or is_leftover(name)):  # a folder marker is empty
                raise ConfigError(
                    f"{store.location} is not empty and has no encrypted backups (it has {name!r});"
                    " use a new or empty prefix or directory"
                )
