"""Small text files with a checksum. A file that cannot be regenerated also has a second copy, NAME.copy.

The checksum is a JSON member or a comment at the start, which older releases ignore. The copy is used
only if the file is missing or damaged. Every write updates or removes the copy, so it is never outdated.
"""

import errno
import json
import logging
import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

from blake3 import blake3

from dws.errors import Refused
from dws.runtime.files.atomic_files import write_atomic
from dws.runtime.files.owners import read_file
from dws.runtime.files.store_directory import if_space, sync_directory
from patterns.zeromq.portable import lock_file

_DIGEST_BYTES: Final = 16
_LOCK_WAIT_S: Final = 10.0
_LOCK_POLL_S: Final = 0.01


class Syntax(NamedTuple):
    """The way in which a file format embeds its checksum.

    The file starts with `opening`, the checksum and `closing`. They replace the content's prefix `replaced`.
    """

    opening: bytes
    closing: bytes
    replaced: bytes = b""

    def with_checksum(self, path: Path, body: bytes) -> bytes:
        digest = blake3(os.fsencode(path.name) + body).hexdigest(_DIGEST_BYTES).encode()
        return self.opening + digest + self.closing + body.removeprefix(self.replaced)

    def verified(self, path: Path, content: bytes) -> bytes | None:
        """Return the content without its checksum, or None if the checksum is missing or wrong."""
        body = self.replaced + content[len(self.opening + self.closing) + 2 * _DIGEST_BYTES :]
        return body if self.with_checksum(path, body) == content else None

    def is_damaged(self, path: Path, content: bytes) -> bool:
        """Return True if the content starts with something like a checksum, but fails verification."""
        matches = sum(a == b for a, b in zip(self.opening, content, strict=False))
        return 2 * matches > len(self.opening) and self.verified(path, content) is None


JSON: Final = Syntax(b'{"dws-checksum": "', b'",', b"{")
TEXT: Final = Syntax(b"# dws-checksum ", b" (delete this line if you edit the file)\n")


def _edited_json(path: Path, content: bytes, copy: bytes) -> bytes | None:
    """Return JSON content that was written without a checksum, or None if the content is damaged."""
    try:
        document = json.loads(content.decode())
    except ValueError:
        return None
    if not (isinstance(document, dict) and document) or JSON.is_damaged(path, content):
        return None
    # A document that lacks the copy's first real key is another file's content, written here by a fault.
    return content.lstrip() if not copy or list(json.loads(copy))[1] in document else None


class SourceFile(NamedTuple):
    """A file with a checksum and a second copy. Several processes may use it. Methods raise OSError.

    Attributes:
        edited: Tells an edit from damage when the checksum is missing or wrong. It gets the path, the
            content and the intact copy (or b""), and returns the text to use, or None for damage.
        remedy: What the operator should do if neither file is intact.
    """

    path: Path
    syntax: Syntax = JSON
    edited: Callable[[Path, bytes, bytes], bytes | None] = _edited_json
    remedy: str = (
        "Restore it from a backup of this machine, or save the stored files with `dws salvage` and set this"
        " host up again"
    )

    @property
    def copy(self) -> Path:
        return self.path.with_name(f"{self.path.name}.copy")

    def exists(self) -> bool:
        with suppress(PermissionError):
            return exists(self.path) or exists(self.copy)
        return False

    def read(self) -> bytes | None:
        """Return the content, or None if neither file exists. Raise Refused if neither is intact."""
        return self._examine()[0]

    def write(self, body: bytes, *, keep_spare: bool = False) -> None:
        """Durably replace both files. If only the copy does not fit on the disk, `scrub` adds it later."""
        content = self.syntax.with_checksum(self.path, body)
        with locked(self.path.parent):
            like = self.copy if self.copy.exists() and not self.path.exists() else None
            write_atomic(self.path, content, mode=0o600, keep_owner=True, keep_spare=keep_spare, like=like)
            self._write_copy(content, keep_spare)

    def remove(self) -> None:
        with locked(self.path.parent):
            self.remove_copy()
            self.path.unlink(missing_ok=True)

    def remove_copy(self) -> None:
        if self.copy.exists():
            self.copy.unlink()
            sync_directory(self.path.parent)

    def scrub(self) -> str:
        """Make both files intact and equal. Return what was repaired, or "". Raises Refused like `read`."""
        if not self.exists() or self._is_whole():
            return ""
        with locked(self.path.parent):
            body, is_from_copy = self._examine()
            if body is None:
                return ""
            content, copy = self.syntax.with_checksum(self.path, body), content_of(self.copy)
            if is_from_copy:
                return self._restore(content)
            if content_of(self.path) != content:
                with if_space():
                    write_atomic(self.path, content, like=self.path)
            self._write_copy(content)
        if copy is not None and self.syntax.verified(self.path, copy) is None:
            return f"{self.copy.name} was damaged, and was restored from {self.path.name}"
        return ""

    def _is_whole(self) -> bool:
        content = content_of(self.path)
        if not (content and content == content_of(self.copy) and self.syntax.verified(self.path, content)):
            return False
        return self.path.stat().st_mode == self.copy.stat().st_mode

    def _examine(self) -> tuple[bytes | None, bool]:
        """Return the valid content, and True if it had to be read from the copy."""
        content = content_of(self.path)
        if content and (body := self.syntax.verified(self.path, content)):
            return body, False
        copy = content_of(self.copy)
        saved = self.syntax.verified(self.path, copy or b"")
        if content and (body := self.edited(self.path, content, copy if copy and saved else b"")):
            return body, False
        if saved is None and (content, copy) != (None, None):
            for file in filter(exists, (self.path, self.copy)):
                read_file(file)  # a read error is raised as such, because it may pass
            raise Refused(f"{self.path} is damaged, and has no intact second copy. {self.remedy}")
        return saved, True

    def _restore(self, content: bytes) -> str:
        found = content_of(self.path)
        is_unread = found == b"" and self.path.stat().st_size > 0
        fault = "missing" if found is None else "unreadable" if is_unread else "damaged"
        text = f"{self.path.name} was {fault}, and was restored from {self.copy.name}"
        with if_space():
            if is_unread:  # it may hold an operator's edit
                self.path.replace(self.copy.with_suffix(".damaged"))
            write_atomic(self.path, content, like=self.copy)
            if found:  # keep the rejected content, which may be an operator's edit
                write_atomic(kept := self.copy.with_suffix(".damaged"), found, like=self.copy)
                text += f"; {kept.name} has the rejected content"
        if content_of(self.path) != content:
            self.copy.replace(self.path)  # a rename also works on a full disk
            sync_directory(self.path.parent)
        return text

    def _write_copy(self, content: bytes, keep_spare: bool = False) -> None:
        try:
            with if_space():
                write_atomic(self.copy, content, keep_spare=keep_spare, like=self.path)
        finally:
            if content_of(self.copy) != content:
                self.remove_copy()


def exists(path: Path) -> bool:
    """Return False only if the path is known to be absent. From Python 3.14, `Path.exists` hides errors."""
    with suppress(FileNotFoundError, NotADirectoryError):
        return bool(path.stat())
    return False


def entries_of(directory: Path) -> list[Path]:
    """Return a directory's sorted entries, or none if it is absent. Unlike `glob`, this raises errors."""
    with suppress(FileNotFoundError, NotADirectoryError):
        return sorted(directory.iterdir())
    return []


def content_of(path: Path) -> bytes | None:
    """Return a file's content, None if the file is missing, or b"" if the disk cannot read it."""
    try:
        return read_file(path)
    except FileNotFoundError:
        return None
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        return b""


def evict_from_cache(path: Path | str) -> None:
    """Evict a file, if it exists, from the page cache, except for dirty or mapped parts. Raises OSError."""
    if sys.platform == "linux":
        with suppress(FileNotFoundError), open(path, "rb", buffering=0) as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


@contextmanager
def locked(directory: Path) -> Iterator[None]:
    """Exclude other writers of a directory's small files. This needs no space on the disk.

    After a timeout, continue without the lock. Otherwise any user who can read the directory could block dws.
    """
    descriptor, deadline = os.open(directory, os.O_RDONLY), time.monotonic() + _LOCK_WAIT_S
    try:
        while time.monotonic() < deadline:
            try:
                lock_file(descriptor)
                break
            except BlockingIOError:
                time.sleep(_LOCK_POLL_S)
        else:
            logging.getLogger("dws.stores").warning("another process keeps %s locked; continuing", directory)
        yield
    finally:
        os.close(descriptor)
