"""A store whose objects are the files of a local or mounted directory."""

import errno
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from dws.backup.stores.interface import (
    FULL_REMEDY,
    Lifecycle,
    LockSettings,
    StoredObject,
    StoreError,
    StoreFull,
)
from dws.errors import IntegrityError
from dws.runtime.files.atomic_files import write_atomic
from dws.runtime.files.checked_files import evict_from_cache, exists
from dws.runtime.files.store_directory import SyncFailed, sync_directory


class DirectoryStore:
    """A `Store` in a directory. An interrupted `put` leaves a file whose name ends with `.new`."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.location = str(directory)

    def list(self, folder: str = "") -> Iterator[StoredObject]:
        with self._reporting("list", folder):
            if not exists(self._directory / folder):
                return
        with self._reporting("list", folder), os.scandir(self._directory / folder) as files:
            for file in files:
                if file.is_dir(follow_symlinks=False):
                    if file.name != "lost+found":  # a disk's root has this folder, which only root can read
                        yield from self.list(f"{folder}{file.name}/")
                    continue
                with suppress(FileNotFoundError):  # another process has just deleted its lock
                    status = file.stat()
                    yield StoredObject(folder + file.name, status.st_size, status.st_mtime)

    def get(self, name: str, offset: int = 0, length: int | None = None) -> bytes:
        with self._reporting("read", name):
            try:
                with (self._directory / name).open("rb") as file:
                    file.seek(offset)
                    return file.read(length)
            except FileNotFoundError:
                raise IntegrityError(f"{self.location}/{name} is missing") from None

    def put(self, name: str, data: bytes) -> None:
        path = self._directory / name
        with self._reporting("write", name):
            if not path.parent.is_dir():
                path.parent.mkdir(parents=True, exist_ok=True)
                sync_directory(self._directory)
            try:
                write_atomic(path, data)
            except OSError:
                path.with_name(f"{path.name}.new").unlink(missing_ok=True)  # or it would keep the disk full
                raise
            evict_from_cache(path)  # a backup on a host must leave the page cache to visitors

    def delete(self, names: Sequence[str]) -> None:
        with self._reporting("delete files in", ""):
            paths = [self._directory / name for name in names]
            for path in paths:
                path.unlink(missing_ok=True)
            for folder in filter(Path.is_dir, {path.parent for path in paths}):
                sync_directory(folder)

    def lock_settings(self) -> LockSettings:
        return LockSettings()

    def is_versioned(self) -> bool:
        return False

    def lifecycle(self) -> Lifecycle:
        return Lifecycle()

    def retain(self, name: str, mode: str, until: float) -> None:
        raise StoreError(f"cannot lock {self.location}/{name}: a directory has no Object Lock")

    def close(self) -> None:
        """Do nothing, because no file stays open."""

    @contextmanager
    def _reporting(self, action: str, name: str) -> Iterator[None]:
        try:
            yield
        except (OSError, SyncFailed) as error:
            text = f"cannot {action} {self.location}/{name}: {getattr(error, 'strerror', None) or error}"
            if getattr(error, "errno", 0) in (errno.ENOSPC, errno.EDQUOT):
                raise StoreFull(f"{text}; {FULL_REMEDY}") from error
            raise StoreError(text) from error
