"""The local file that a download writes. It changes only after the whole content has arrived.

An existing file keeps its mode, owner and access control list. It is replaced by a rename, which is atomic.
If the user has named the file, it is treated as by `cp`: a symbolic link is followed, and the content is
copied into the file if a rename is impossible, or would lose the file's owner or its other hard links.
"""

import errno
import os
import stat
import sys
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import BinaryIO, Final, cast

from dws.errors import BadName
from dws.protocol.names import check_name
from dws.sdk.inputs.local_names import windows_name_error

#: The largest timestamp that ext4 can store, in the year 2446.
_MTIME_MAX: Final = 15_032_385_535.0
#: Links to a process's open files, whose descriptors would not follow a rename.
_DESCRIPTOR_PATHS: Final = ("/dev/stdout", "/dev/stderr", "/dev/fd/", "/proc/self/fd/")
_ACL: Final = "system.posix_acl_access"


def file_in(directory: Path, name: str) -> Path:
    """Return the file that a page gets in a directory. Raises BadName if it could lie outside."""
    check_name(name)
    segment = name.rpartition("/")[2]
    if sys.platform == "win32" and (error := windows_name_error(segment)):
        raise BadName(f"{name}: {error}")
    return directory / segment


class TargetFile:
    """A download's target. Write to the result of `open`, call `commit`, and always call `close`.

    Args:
        is_named: False if the file's name comes from a listing. A link is then replaced instead of followed,
            so that nothing outside the file's directory changes.
    """

    def __init__(self, path: Path, *, is_named: bool = True) -> None:
        is_link = path.is_symlink()
        self._old = path.stat() if path.exists() else None
        if is_link and is_named and self._old is None:
            raise FileNotFoundError(errno.ENOENT, "is a broken symbolic link; repair or remove it", path)
        if is_link and not is_named and not path.is_file():
            self._old = None
        self.is_stream = self._old is not None and (
            not stat.S_ISREG(self._old.st_mode) or str(path).startswith(_DESCRIPTOR_PATHS)
        )
        """True for a device or a pipe, which is written directly, and for which `open` may block."""
        self._path = path.resolve() if is_link and is_named and not self.is_stream else path
        self._may_overwrite = is_named and self._old is not None and os.access(path, os.W_OK)
        self._partial: Path | None = None
        self._resources = ExitStack()

    def open(self) -> BinaryIO:
        file = self._path.open("wb") if self.is_stream else self._open_partial()
        self._file = self._resources.enter_context(file)
        return file

    def commit(self, modified: float = 0.0) -> None:
        """Put the content in place. `modified` is applied if it is in range; uploads can set any time."""
        self._file.flush()
        if self.is_stream:
            return
        if self._partial is None:
            self._overwrite(self._file)
        elif not self._rename(self._partial, modified):
            with self._partial.open("rb") as content:
                self._overwrite(content)

    def close(self) -> None:
        try:
            self._resources.close()
        finally:
            if self._partial is not None:
                self._partial.unlink(missing_ok=True)

    def _open_partial(self) -> BinaryIO:
        # The name omits the target's name, which may already have the maximum length.
        partial = self._path.parent / f".dws-{os.urandom(8).hex()}.part"
        mode = 0o666 if self._old is None else 0o600
        self._partial = partial
        try:
            return open(partial, "xb", opener=lambda name, flags: os.open(name, flags, mode))
        except OSError as error:
            self._partial = None
            if not (self._may_overwrite and error.errno in (errno.EACCES, errno.EPERM, errno.EROFS)):
                raise OSError(error.errno, error.strerror, self._path) from None
        from tempfile import TemporaryFile  # imported late, because few downloads need it

        return cast(BinaryIO, TemporaryFile())

    def _rename(self, partial: Path, modified: float) -> bool:
        """Replace the target with the temporary file. Return False if it must be overwritten instead."""
        if self._old is not None:
            has_same_owner = _copy_attributes(self._path, self._old, self._file.fileno())
            if self._may_overwrite and (self._old.st_nlink > 1 or not has_same_owner):
                return False
        self._file.close()
        if 0 < modified < _MTIME_MAX:
            os.utime(partial, (modified, modified))
        try:
            os.replace(partial, self._path)
        except PermissionError as error:
            text = "cannot be replaced, because it is protected or another program has it open"
            raise PermissionError(error.errno, text, self._path) from error
        except OSError as error:
            if error.errno == errno.EBUSY and self._may_overwrite:
                return False  # the file is a mount point, as in a container
            raise
        return True

    def _overwrite(self, content: BinaryIO) -> None:
        from shutil import copyfileobj  # imported late, because few downloads need it

        content.seek(0)
        with self._path.open("wb") as file:
            copyfileobj(content, file)


def _copy_attributes(path: Path, old: os.stat_result, descriptor: int) -> bool:
    """Give an open file the permissions of the file at `path`. Return False if their owners still differ."""
    if sys.platform == "win32":
        return True
    for owner in ((-1, old.st_gid), (old.st_uid, -1)):
        with suppress(OSError):  # the result is checked below
            os.fchown(descriptor, *owner)
    new = os.fstat(descriptor)
    _copy_extended_attributes(path, descriptor)
    mode = old.st_mode & 0o777  # new content does not inherit the set-user-ID bit
    if new.st_gid != old.st_gid:
        mode &= 0o707 | (mode & 0o007) << 3  # another group gets no more than everyone has
    if mode != stat.S_IMODE(os.fstat(descriptor).st_mode):  # file systems with fixed modes refuse the call
        os.fchmod(descriptor, mode)
    return (new.st_uid, new.st_gid) == (old.st_uid, old.st_gid)


def _copy_extended_attributes(path: Path, descriptor: int) -> None:
    if sys.platform != "linux":
        return
    try:
        names = os.listxattr(path)
    except OSError as error:
        if error.errno in (errno.ENOTSUP, errno.ENOENT):
            return
        raise
    for name in names:
        if name.startswith(("user.", "security.selinux")):
            with suppress(OSError):  # as in `cp -a`, a label that cannot be set does not fail the copy
                os.setxattr(descriptor, name, os.getxattr(path, name))
    if _ACL in names:
        os.setxattr(descriptor, _ACL, os.getxattr(path, _ACL))
    elif _ACL in os.listxattr(descriptor):
        os.removexattr(descriptor, _ACL)  # it was inherited from the directory
