"""Atomic replacement of small files, which stay complete even after a power loss.

A file that must be writable on a full disk has a *spare*: a hidden file whose blocks take the new content.
"""

import os
import stat
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

from dws.runtime.files.store_directory import OUT_OF_SPACE, allocate, if_space, sync_directory, sync_file

#: How much larger than its file a new spare is.
_SPARE_GROWTH_BYTES: Final = 4096


def write_atomic(
    path: Path, text: str | bytes, *, mode: int = 0o666, keep_owner: bool = False, keep_spare: bool = False,
    like: Path | None = None,
) -> None:  # fmt: skip
    """Durably replace the file's content with `text`. Readers see either the old file or the new one.

    The directory must exist, and only one writer may run at a time. `mode` is reduced by the umask. With
    `keep_owner`, root preserves the existing file's owner. On a full disk, this succeeds if the content is
    unchanged, or if an earlier `keep_spare` or `retire` has left a spare. Raises OSError or SyncFailed.

    With `like`, the file gets that file's exact mode and, if root writes it, its owner.
    """
    content = text.encode() if isinstance(text, str) else text
    partial, spare = path.with_name(path.name + ".new"), spare_of(path)
    owned_like = like or (path if keep_owner and path.exists() else None)
    mode = like.stat().st_mode & 0o777 if like else mode
    # A temporary file left by a crash may have a different mode.
    partial.unlink(missing_ok=True)
    try:
        _create(partial, content, mode, owned_like, is_mode_exact=like is not None)
    except OSError as error:
        if error.errno not in OUT_OF_SPACE:
            raise
        partial.unlink(missing_ok=True)
        if not (path.exists() and path.read_bytes() == content):
            if not spare.exists():
                raise
            overwrite(spare, content)
            _exchange(spare, path, partial)
    else:
        partial.replace(path)
        if keep_spare:
            with if_space():
                if not spare.exists():
                    _create(spare, b"", mode, owned_like)
                allocate(spare, len(content) + _SPARE_GROWTH_BYTES)
    sync_directory(path.parent)


def spare_of(path: Path) -> Path:
    return path.with_name(f".{path.name}.spare")


def retire(path: Path) -> None:
    """Remove a file if it exists, and keep its blocks as the spare for the next file of that name."""
    with suppress(FileNotFoundError, NotADirectoryError):
        with if_space():
            path.replace(spare_of(path))
        path.unlink()


def overwrite(path: Path, content: bytes) -> None:
    """Durably replace a file's content within the blocks that it has. This is not atomic."""
    with path.open("r+b") as file:
        file.write(content)
        file.truncate()
        sync_file(file.fileno(), path)


def _create(
    path: Path, content: bytes, mode: int, owned_like: Path | None, *, is_mode_exact: bool = False
) -> None:
    with open(path, "xb", opener=lambda name, flags: os.open(name, flags, mode)) as file:
        if sys.platform != "win32" and owned_like is not None:
            had = owned_like.stat()
            try:
                os.fchown(file.fileno(), had.st_uid, had.st_gid)
            except PermissionError:
                # The old owner can still read a file that everyone can.
                if not mode & stat.S_IROTH:
                    raise
            if is_mode_exact:
                os.fchmod(file.fileno(), mode)
        if content:
            file.write(content)
            file.flush()
            # Sync before the rename, because a file system may persist the name long before the content.
            sync_file(file.fileno(), path)


def _exchange(spare: Path, path: Path, temporary: Path) -> None:
    """Rename the spare to `path`. The file that it replaces becomes the next spare."""
    if path.exists():
        with if_space():
            os.link(path, temporary)
    spare.replace(path)
    if temporary.exists():
        temporary.replace(spare)
