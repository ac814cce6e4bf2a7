"""Appends an open catalog's decisions to its archive.

On a full disk, the archive is deleted, so that the catalog can still accept writes.
"""

import logging
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from msgspec.structs import replace

from dws.catalog.disk.archive import Archive, ArchivePosition, ArchiveWriter
from dws.runtime.files.store_directory import OUT_OF_SPACE

_log = logging.getLogger("dws.balancer")


class Archiving:
    """Writes the archive's log, if there is an archive. The caller must hold the store's write lock."""

    def __init__(self, directory: Path) -> None:
        self._archive = Archive(directory)
        self._writer: ArchiveWriter | None = None

    @property
    def position(self) -> ArchivePosition | None:
        """The end of the log, or None without an archive. Any thread may read this."""
        return writer.position if (writer := self._writer) else None

    def resume(self, position: ArchivePosition | None) -> None:
        """Continue at the position in the catalog's header, or delete an archive that is not its own."""
        end = self._archive.end()
        if position is not None and (end.key == position.key if end else self._archive.snapshot.exists()):
            self._open(position)
        else:
            self._archive.discard()

    def rotate(self) -> None:
        """Begin a new file of the log, or a new archive. The catalog's file must have all records."""
        at = self.position or ArchivePosition(os.urandom(16))
        self.close()
        self._open(replace(at, file=at.number, offset=0))

    def append(self, payload: bytes, *, sync: bool = False) -> None:
        if self._writer is not None:
            with self._ending_if_full():
                self._writer.append(payload)
                if sync:
                    self._writer.sync()

    def committed(self) -> None:
        if self._writer is not None:
            with self._ending_if_full():
                self._writer.save_end()

    def discard(self) -> None:
        if self._writer is not None:
            self.close()
            self._archive.discard()

    def close(self) -> None:
        writer, self._writer = self._writer, None
        if writer is not None:
            writer.close()

    def _open(self, position: ArchivePosition) -> None:
        with self._ending_if_full():
            self._writer = ArchiveWriter(self._archive, position)

    @contextmanager
    def _ending_if_full(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            if error.errno not in OUT_OF_SPACE:
                raise
            _log.debug("the catalog's archive does not fit: %s", error)
            self.close()
            self._archive.discard()
