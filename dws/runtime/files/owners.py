"""Keeps a user from misdirecting root, which runs commands in that user's data directory.

The user can replace any entry there at any time, so a check of a path says nothing about its next use. Root
therefore writes only inside `as_owner`, and reads with `read_file`, which checks the file that it has opened.
For any other user than root, these functions do nothing special.
"""

import errno
import os
import stat
import sys
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

if sys.platform == "linux":
    import pwd

SERVICE_USER: Final = "dws"
SERVICE_DIRECTORY: Final = Path("/var/lib/dws")

_LINKS_MAX: Final = 40
_READ_MAX_BYTES: Final = 64 << 20


class Trap(OSError):
    """A path with which a user could make root read or change another's file, or wait forever."""

    def __init__(self, path: Path, reason: str) -> None:
        text = f"root does not use this path, because {reason}. Remove that entry, or run dws as its owner"
        super().__init__(errno.EINVAL, text, str(path))


class User(NamedTuple):
    uid: int
    gid: int
    name: str


class _Way(NamedTuple):
    """What a path leads through.

    Attributes:
        end: The last entry that exists, under a name that no rename or link can redirect.
        status: The status of that entry.
        missing: The names that follow it.
        owned: The entries on the way with which another user than root can redirect it, in order.
    """

    end: Path
    status: os.stat_result
    missing: list[str]
    owned: list[os.stat_result]

    @property
    def link_owners(self) -> list[int]:
        return [it.st_uid for it in self.owned if stat.S_ISLNK(it.st_mode)]

    @property
    def service_entry(self) -> os.stat_result | None:
        """The first of the `owned` entries that belongs to the user of the systemd services."""
        assert sys.platform == "linux"
        with suppress(OSError, KeyError):
            # With separate nodes, the user owns only the directories below this one.
            uid = SERVICE_DIRECTORY.stat().st_uid or pwd.getpwnam(SERVICE_USER).pw_uid
            return next((it for it in self.owned if it.st_uid == uid), None)
        return None


def read_file(path: Path) -> bytes:
    """Return the content of a small file. Raise OSError, also if another user has replaced it by a trap."""
    if _is_root():
        with _walk(path) as way:
            if way.owned:
                _check(path, way)
                if not stat.S_ISREG(way.status.st_mode) or way.status.st_size > _READ_MAX_BYTES:
                    raise Trap(path, f"it is not a regular file of at most {_READ_MAX_BYTES >> 20} MiB")
                with way.end.open("rb") as file:
                    return file.read(way.status.st_size)
    return path.read_bytes()


def real_path(path: Path) -> Path:
    """Resolve a path's links. Raise Trap if `read_file` would refuse one, which the result hides."""
    if _is_root():
        with _walk(path) as way:
            if way.owned:
                _check_links(path, way)
                return way.end.readlink().joinpath(*way.missing)
    return Path(os.path.realpath(path))


def owner_of(path: Path, *, is_new: bool = False) -> User | None:
    """Return the user as whom root must change a path, or None if this process can do that itself.

    Root may run dws in another user's directory, so what is root's, or what root creates with `is_new`, has
    no other owner. That does not hold for the services' user, who could rename a file of root's to pass.
    """
    if sys.platform != "linux" or not _is_root():
        return None
    with _walk(path) as way:
        if (entry := way.service_entry) is None:
            is_roots = way.status.st_uid == 0 and not (way.missing or way.link_owners)
            if is_new or is_roots or not way.owned:
                return None
            entry = next((it for it in way.owned if stat.S_ISLNK(it.st_mode)), way.owned[-1])
    with suppress(KeyError):  # the users of a container, or of another machine's disk, have no account
        account = pwd.getpwuid(entry.st_uid)
        return User(entry.st_uid, account.pw_gid, account.pw_name)
    return User(entry.st_uid, entry.st_gid, str(entry.st_uid))


@contextmanager
def as_owner(path: Path, *, is_new: bool = False) -> Iterator[None]:
    """Give all threads of this process only the rights of `owner_of(path)`, until the block ends."""
    if sys.platform != "linux" or os.geteuid() != 0 or not (user := owner_of(path, is_new=is_new)):
        yield
        return
    with ExitStack() as undo:
        groups, gid = os.getgroups(), os.getegid()
        os.setgroups(os.getgrouplist(user.name, user.gid))
        undo.callback(os.setgroups, groups)
        os.setegid(user.gid)
        undo.callback(os.setegid, gid)
        os.seteuid(user.uid)
        undo.callback(os.seteuid, 0)
        try:
            yield
        except PermissionError as error:
            error.strerror = (
                f"{error.strerror} for the user {user.name}, as whom root works in that user's directory."
                " If it is a link, remove it. Otherwise give that user access to it"
            )
            raise


def give_directory(path: Path, uid: int, gid: int) -> None:
    """Create a directory if it is missing, and give it and its entries to a user. Raises OSError."""
    assert sys.platform == "linux"
    if not os.path.lexists(path):
        with _opened(path.parent) as parent:
            (parent / path.name).mkdir(0o750, exist_ok=True)
    with _opened(path) as directory:
        for entry in directory.iterdir():
            # A running service renames its files.
            with suppress(FileNotFoundError), ExitStack() as held:
                pinned, status = _pin(entry, held)
                # The second look finds a hard link that was removed only to pass the first.
                again = entry.lstat()
                is_single = os.path.samestat(status, again) and status.st_nlink == again.st_nlink == 1
                is_plain = stat.S_ISDIR(status.st_mode) or (stat.S_ISREG(status.st_mode) and is_single)
                if is_plain and entry.name != "lost+found":
                    os.chown(pinned, uid, gid)
        os.chown(directory, uid, gid)


def check_trees(directories: Iterable[Path]) -> None:
    """Raise Trap if there is one below these directories. This holds only while nobody changes them."""
    pending, seen = list(directories) if _is_root() else [], set()
    while pending:
        try:
            with _walk(path := pending.pop()) as way:
                _check(path, way)
            key = way.status.st_dev, way.status.st_ino
            if stat.S_ISDIR(way.status.st_mode) and key not in seen:
                seen.add(key)
                pending += (it for it in path.iterdir() if not _is_plain_file(it))
        except Trap:
            raise
        except OSError:
            continue  # the reader reports what is missing or damaged, and saves the rest


def _is_plain_file(path: Path) -> bool:
    with suppress(OSError):
        return stat.S_ISREG((status := path.lstat()).st_mode) and status.st_nlink == 1
    return False


def _is_root() -> bool:
    return sys.platform == "linux" and os.getuid() == 0


@contextmanager
def _opened(path: Path) -> Iterator[Path]:
    with _walk(path) as way:
        _check(path, way)
        yield way.end


def _check(path: Path, way: _Way) -> None:
    """Raise OSError if the path is missing, or if a user has made it lead to what is not that user's."""
    status = way.status
    if way.missing:
        raise _error(errno.ENOENT, path)
    _check_links(path, way)
    if stat.S_ISFIFO(status.st_mode) and way.owned:
        raise Trap(path, "it is a named pipe")
    service = way.service_entry
    if service and stat.S_ISREG(status.st_mode) and status.st_nlink > 1 and status.st_uid != service.st_uid:
        raise Trap(path, f"it is a hard link to a file of user {status.st_uid}")


def _check_links(path: Path, way: _Way) -> None:
    if others := [uid for uid in way.link_owners if uid != way.status.st_uid]:
        raise Trap(path, f"a link of user {others[0]} leads it to a file of user {way.status.st_uid}")


def _error(number: int, path: Path) -> OSError:
    return OSError(number, os.strerror(number), str(path))


def _pin(path: Path, held: ExitStack) -> tuple[Path, os.stat_result]:
    """Return a name that stays with this entry until `held` is closed, and the entry's status."""
    assert sys.platform == "linux"
    held.callback(os.close, descriptor := os.open(path, os.O_PATH | os.O_NOFOLLOW))
    return Path(f"/proc/self/fd/{descriptor}"), os.fstat(descriptor)


@contextmanager
def _walk(path: Path) -> Iterator[_Way]:
    """Resolve a path one entry at a time, as the kernel does, and keep the entries open."""
    names, links = list(reversed(path.absolute().parts)), 0
    owned: list[os.stat_result] = []
    with ExitStack() as held:
        end, status = _pin(Path(names.pop()), held)
        # In a user namespace, the system's files have another owner than 0.
        trusted = (0, status.st_uid)
        while names:
            try:
                pinned, found = _pin(end / names[-1], held)
            except FileNotFoundError:
                break
            except OSError as error:
                raise _error(error.errno or errno.EIO, path) from None
            names.pop()
            is_replaceable = status.st_uid not in trusted or status.st_mode & (stat.S_IWGRP | stat.S_IWOTH)
            if found.st_uid not in trusted and (is_replaceable or stat.S_ISDIR(found.st_mode)):
                owned.append(found)
            if not stat.S_ISLNK(found.st_mode):
                end, status = pinned, found
            elif (links := links + 1) > _LINKS_MAX:
                raise _error(errno.ELOOP, path)
            else:
                names += reversed(Path(os.readlink("", dir_fd=int(pinned.name))).parts)
        yield _Way(end, status, names[::-1], owned)
