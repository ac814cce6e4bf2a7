"""Opens the backups in a directory or an S3 bucket, in the format that they have.

The libraries for encryption and S3 are loaded on demand, because plain backups work without them.
"""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, closing, nullcontext
from importlib.util import find_spec
from itertools import islice
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING, Final

from dws.backup.archive import MANIFESTS, Archive, writable
from dws.backup.base.interface import BackupReader, BackupWriter
from dws.backup.encrypted.layout import LOCKS, SNAPSHOTS, is_saved_object
from dws.backup.stores.directory import DirectoryStore
from dws.backup.stores.interface import Store, StoreError, StoreUnavailable, survey
from dws.backup.stores.s3_access import S3Access, S3Location
from dws.errors import ConfigError
from dws.tenancy.records.backups import BucketReport
from patterns.zeromq.installation import install_command

if TYPE_CHECKING:
    from dws.backup.encrypted.keys import RecoveryKey, WriteKey

Target = Path | S3Location
_NEARBY_OBJECTS_MAX: Final = 1000


def is_encrypted(target: Target) -> bool:
    """Return True for an S3 location, and for a directory that has been used for encrypted backups."""
    if not isinstance(target, Path):
        return True
    return not (target / MANIFESTS).is_dir() and any((target / it).is_dir() for it in (SNAPSHOTS, LOCKS))


def is_new_directory(target: Target) -> bool:
    """Return True for a directory that has not been used for backups of either format."""
    return isinstance(target, Path) and not ((target / MANIFESTS).is_dir() or is_encrypted(target))


def check_libraries() -> None:
    """Raise ConfigError unless the libraries for encrypted backups are installed.

    On macOS and Windows, only the extra `http` installs them.
    """
    if missing := [name for name in ("botocore", "pyrage", "zstandard") if find_spec(name) is None]:
        raise ConfigError(f"encrypted backups need more Python packages; run: {install_command(missing)}")


def open_reader(
    target: Target, recovery_key: "RecoveryKey | None", *, as_of: float | None = None,
    prefixes: Sequence[str] = (), access: S3Access | None = None,
) -> AbstractContextManager[BackupReader]:  # fmt: skip
    """Open backups for reading.

    Args:
        as_of: A Unix time. A bucket with versioning is read as it was then.
        prefixes: If given, the reader may leave out the entries that a restore of these does not need.
        access: The default is that of the `AWS_` variables.
    """
    if isinstance(target, Path):
        if as_of is not None:
            raise ConfigError("--as-of needs an S3 bucket with versioning; use --at to choose a backup")
        if not is_encrypted(target):
            return nullcontext(Archive(target))
    if recovery_key is None:
        raise ConfigError(
            f"the backups in {target} are encrypted; put the recovery key in DWS_BACKUP_KEY, or name its file"
            " with --backup-key"
        )
    from dws.backup.encrypted.reader import reading

    return reading(_store(target, access, as_of), recovery_key, prefixes)


def open_writer(
    target: Target, write_key: "Callable[[], WriteKey]", *, encrypt: bool = False,
    access: S3Access | None = None, only_prunes: bool = False,
) -> AbstractContextManager[BackupWriter]:  # fmt: skip
    """Lock a target for one backup. `access` defaults to the `AWS_` variables. May raise BackupRunning."""
    if isinstance(target, Path) and not (encrypt or is_encrypted(target)):
        return writable(target)
    check_libraries()
    from dws.backup.encrypted.writer import writing

    key = write_key()
    return writing(_store(target, access, None), key, only_prunes=only_prunes)


def survey_bucket(location: S3Location, access: S3Access) -> BucketReport:
    """Return what a bucket will do with backups. A setting that cannot be read is reported as unknown."""
    with closing(_store(location, access, None)) as store:
        return survey(store).report


def has_backups_nearby(location: S3Location) -> bool:
    """Return True if a location or a folder above it has backups, as with a new prefix for each night."""
    folders = PurePosixPath("/", location.prefix)
    for folder in (folders, *folders.parents):
        with closing(_store(S3Location(location.bucket, str(folder)[1:]), None, None)) as store:
            try:
                if any(is_saved_object(it.name) for it in islice(store.list(), _NEARBY_OBJECTS_MAX)):
                    return True
            except StoreUnavailable:
                raise
            except StoreError:
                break  # The credentials may be limited to a prefix.
    return False


def _store(target: Target, access: S3Access | None, as_of: float | None) -> Store:
    if isinstance(target, Path):
        return DirectoryStore(target)
    from dws.backup.stores.s3 import S3Store

    return S3Store(target, access or S3Access.from_environment(), as_of)
