"""The output folder of a salvage. A file appears once its digest matches, and replaces no other file."""

import errno
import os
import re
import shutil
import stat
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from itertools import count
from pathlib import Path
from typing import Final, NamedTuple, TextIO

from blake3 import blake3

from dws.backup.base.interface import Reporter
from dws.errors import ConfigError
from dws.primitives.printable import printable
from dws.protocol.limits import MIB, TIME_MAX
from dws.runtime.files.store_directory import DirectoryLock

#: The folder for the report, and for files that cannot have their own names. No user's file has this name.
OWN: Final = "_dws"
#: Each kind of finding is printed this often. The report has all of them.
_PRINTED_MAX: Final = 10
_UNFIT_NAME: Final = (errno.ENAMETOOLONG, errno.EEXIST, errno.EINVAL, errno.EILSEQ)


class File(NamedTuple):
    """A file to write. `key` has the version and the page key of its content."""

    name: str
    key: bytes
    size: int
    digest: bytes
    modified: float


class Folder:
    """An open output folder. `counts` has the number of findings of each kind in the report."""

    def __init__(self, path: Path, scratch: Path, report: TextIO, reporter: Reporter) -> None:
        self.path, self.scratch, self.report, self.reporter = path, scratch, report, reporter
        self.counts = Counter[str]()
        self._part = scratch / "part"

    def note(self, kind: str, text: str) -> None:
        self.counts[kind] += 1
        print(f"{kind}: {printable(text)}", file=self.report)
        if self.counts[kind] <= _PRINTED_MAX:
            self.reporter.warn(f"{kind}: {text}")

    def save(self, file: File, copies: Iterator[Iterable[bytes]], *, is_unfit: bool = False) -> Path | None:
        """Write the first intact copy, unless the folder has the file already. Return its path, or None."""
        is_staged, reason = False, "the name is needed for a folder" if is_unfit else "the name does not fit"
        for name in _names(file, is_unfit):
            try:
                path = self._path_of(name)
                if not os.path.lexists(path):
                    if not (is_staged := is_staged or any(self._stage(file, each) for each in copies)):
                        if name != file.name:
                            return None
                        continue  # An earlier run may have saved it under a substitute.
                    os.rename(self._part, self._path_of(name, makes_parents=True))
                elif not _holds(path, file):
                    reason = "another file has that name"
                    if not name.startswith(f"/{OWN}/"):
                        self.note("uncertain", f"{name} has other content than the catalog says")
                    continue
            except (OSError, ValueError) as error:
                if name != file.name or (isinstance(error, OSError) and error.errno not in _UNFIT_NAME):
                    raise
                reason = getattr(error, "strerror", str(error))
                continue
            if name != file.name:
                self.note("renamed", f"{file.name} is saved as {name[1:]} ({reason})")
            break
        return path

    def move_aside(self, file: File, kind: str) -> str:
        """Move a file that an earlier run has saved, unless it was edited. Return its new name, or ""."""
        try:
            path = self._path_of(file.name)
        except ValueError:
            return ""  # It was saved under a substitute.
        moved = file._replace(name=f"/{OWN}/{kind}{file.name}")
        is_unedited = os.path.isfile(path) and _holds(path, file)
        if not (is_unedited and self.save(moved, self.saved_copies(file.name))):
            return ""
        path.unlink()
        with suppress(OSError):  # The folder has other files.
            os.removedirs(path.parent)
        if kind == "outdated":  # The inventory reports the unconfirmed uploads.
            self.note(kind, f"{file.name} is not current in the newest catalog, so it goes to {OWN}/{kind}")
        return moved.name

    def saved_copies(self, name: str) -> Iterator[Iterator[bytes]]:
        """Yield the unverified content that an earlier run has saved under a name, if there is any."""
        if os.path.isfile(path := f"{self.path}{name}"):
            with open(path, "rb") as saved:
                yield iter(partial(saved.read, MIB), b"")

    def add_directory(self, name: str) -> None:
        try:
            self._path_of(f"{name}/file", makes_parents=True)
        except (OSError, ValueError) as error:
            self.note("note", f"cannot create the folder {name}: {error}")

    def _path_of(self, name: str, *, makes_parents: bool = False) -> Path:
        """Return the path of a file. Raise ValueError if the name or a link could lead outside the folder."""
        root, *segments = name.split("/")
        path = str(self.path)
        for segment in segments or [""]:
            if root or segment in ("", ".", "..") or os.path.islink(path):
                raise ValueError("it could lead outside the folder")
            if makes_parents and not os.path.isdir(path):
                os.mkdir(path, 0o700)
            path += f"/{segment}"
        return Path(path)

    def _stage(self, file: File, pieces: Iterable[bytes]) -> bool:
        """Write one copy to the temporary file, and return True if it is intact."""
        digest, size_bytes = blake3(), 0
        with open(os.open(self._part, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as part:
            for piece in pieces:
                digest.update(piece)
                size_bytes += part.write(piece)
                self.reporter.advance(0, len(piece))
        self.reporter.advance(0, -size_bytes)  # The caller counts whole files.
        if 0 < file.modified < TIME_MAX:
            os.utime(self._part, (file.modified, file.modified))
        return file.digest == digest.digest()


def _names(file: File, is_unfit: bool) -> Iterator[str]:
    """Yield the file's own name, and then substitutes, which are the same in every run."""
    if not is_unfit:
        yield file.name
    ending = re.sub(r"[^\w.-]|\.$", "_", file.name[-80:], flags=re.ASCII)
    for number in count():
        yield f"/{OWN}/renamed/{blake3(f'{number}{file.name}'.encode()).hexdigest(6)}{ending}"


def _holds(path: Path, file: File) -> bool:
    if not stat.S_ISREG(path.lstat().st_mode):
        return False
    digest = blake3()
    with path.open("rb") as existing:
        while piece := existing.read(MIB):
            digest.update(piece)
    return file.digest == digest.digest()


@contextmanager
def opened_folder(path: Path, reporter: Reporter) -> Iterator[Folder]:
    """Create and lock the folder. Raise ConfigError if it has other files than those of a salvage."""
    own, scratch = path / OWN, path / OWN / "scratch"
    path.mkdir(0o700, parents=True, exist_ok=True)
    if own.is_symlink() or (not own.is_dir() and any(it.name != "lost+found" for it in path.iterdir())):
        raise ConfigError(f"{path} is not empty; choose a new folder, or that of an earlier salvage")
    own.mkdir(0o700, exist_ok=True)
    with closing(DirectoryLock(own)):
        if scratch.exists():
            shutil.rmtree(scratch)  # A killed run has left it.
        scratch.mkdir(0o700)
        file = next(it for number in count(1) if not (it := own / f"report-{number}.txt").exists())
        try:
            with file.open("x", encoding="utf-8") as report:
                yield Folder(path.resolve(), scratch, report, reporter)
        finally:
            shutil.rmtree(scratch)
