"""Scans files and directories, leaves out the hidden ones, and plans the page that each file becomes.

A directory's contents go under the prefix, as with `cp -r directory/. prefix`. A single file goes under the
prefix by its own name. Symbolic links (unless followed), special files and invalid names are all reported
together, before anything is sent.
"""

import os
import re
import stat
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cached_property, lru_cache, partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from blake3 import blake3

from dws.access.hidden_files import is_hidden
from dws.access.secret_files import HEAD_BYTES, secret_in
from dws.errors import BadName, DwsError
from dws.primitives.plurals import names_text
from dws.primitives.printable import printable
from dws.protocol.limits import CHUNK_BYTES, GIB, PAGE_MAX_BYTES
from dws.protocol.names import SYSTEM, check_name, folders_above, kind_of, name_error
from dws.sdk.inputs.ignore_patterns import IgnorePatterns, PatternUse
from dws.sdk.inputs.local_names import composed, is_link

PUBLISHING_ADVICE: Final = "to publish them, use --include-hidden (in Python, include_hidden=True)"
#: The exclude patterns that `--no-hidden` stands for.
DOTFILE_PATTERNS: Final = (".*", "!.well-known", "**/.well-known/**/.*")
#: A pattern that excludes names at any depth, and has no letter or digit.
_NAME_WILDCARD: Final = re.compile(r"(\*\*/)?[*?._]+/?")

#: Gets the relative path of a hidden file or folder and its planned page, and returns True to leave it out.
SkipsHidden = Callable[[str, "PlannedFile"], bool]
#: True to include all hidden files, or else the paths of `allow_secret`, which include only those files.
IncludeHidden = bool | Sequence[str]


class PlannedFile(NamedTuple):
    """A file to upload, with its page name and its size in bytes."""

    name: str
    path: Path
    size: int

    @property
    def origin(self) -> str:
        """The local path, for messages. A numbered temporary file, as from a zip, goes by its page name."""
        is_temporary = self.path.name.isdecimal() and not self.name.endswith(f"/{self.path.name}")
        return self.name if is_temporary else str(self.path)

    def head(self, size_bytes: int) -> bytes:
        with open(self.path, "rb", buffering=0) as file:
            return file.read(size_bytes)


def digest_of(path: Path) -> bytes:
    hasher = blake3()
    with path.open("rb", buffering=0) as file:
        while chunk := file.read(CHUNK_BYTES // 16):
            hasher.update(chunk)
    return hasher.digest()


def scan_tree(directory: Path, to: str = "/", **options: Any) -> list[PlannedFile]:
    """Return every file below `directory`, sorted by page name. The options are those of `scan`."""
    if not directory.is_dir():
        raise DwsError(f"{directory} is not a directory")
    return scan([f"{directory}/"], to, **options)


def folder_name(path: str) -> str:
    """Return the name that `cp -r` gives to the copy of a directory, or "" if it copies only the contents."""
    name = os.path.basename(path.rstrip("/" + os.sep))
    return "" if name in (".", "..") else composed(name)


def scan(
    paths: Sequence[str], to: str = "/", *, follow_links: bool = False, exclude: Sequence[str] = (),
    use: PatternUse | None = None, with_folders: bool = False,
    skips_hidden: SkipsHidden = lambda relative, file: False,
) -> list[PlannedFile]:  # fmt: skip
    """Return the files at these paths, sorted by page name. Raises BadName listing all unusable files.

    Args:
        follow_links: Follow symbolic links. Otherwise a link is an error, unless it is in `paths` with a
            trailing slash.
        exclude: Patterns in .gitignore syntax, relative to each directory. A listed file is matched by name.
        use: Records which patterns have matched.
        with_folders: Put each directory under the prefix by its own name.
        skips_hidden: Is asked about the entries of directories, but not about `paths` themselves.
    """
    prefix = to.rstrip("/")
    if prefix or not to:
        check_name(prefix)
    scanner = _Scanner(follow_links, exclude, use, skips_hidden)
    if exclude and (with_folders or len(paths) > 1):
        scanner.match_from_parent_of(paths, with_wildcards=with_folders)
    for path in paths:
        scanner.add(path, prefix, folder_name(path) if with_folders else "")
    errors = scanner.errors + list(_duplicate_errors(scanner.files))
    if errors:
        raise BadName("these files cannot be stored, so nothing was sent:\n  " + "\n  ".join(errors))
    return sorted(scanner.files)


class _Scanner:
    """Collects the files and the errors of a scan."""

    def __init__(
        self, follow_links: bool, exclude: Sequence[str], use: PatternUse | None, skips_hidden: SkipsHidden
    ) -> None:
        self.files: list[PlannedFile] = []
        self.errors: list[str] = []
        self._follow_links = follow_links
        self._exclude = exclude
        self._use = use
        self._patterns_in = lru_cache(1)(partial(IgnorePatterns, exclude, use=use))
        self._excluded = self._excluded_from_parent = IgnorePatterns()
        self._parent: Path | None = None
        self._has_several_sources = False
        self._skips_hidden = skips_hidden
        self._ancestors: dict[tuple[int, int], Path] = {}
        """The directories currently being walked, by (device, inode). Used to detect symlink loops."""

    def match_from_parent_of(self, paths: Sequence[str], *, with_wildcards: bool) -> None:
        """Also apply the patterns in the directory above all paths, so that `site/*` can omit `drafts`.

        Without `with_wildcards`, a pattern such as `.*` does not exclude a directory that the user listed.
        """
        parents = {Path(os.path.abspath(it if folder_name(it) else f"{it}/-")).parent for it in paths}
        if len({it.drive for it in parents}) == 1:
            self._parent = Path(os.path.commonpath(list(parents)))
            self._has_several_sources = len(paths) > 1
            patterns = [it for it in self._exclude if with_wildcards or not _NAME_WILDCARD.fullmatch(it)]
            self._excluded_from_parent = IgnorePatterns(patterns, self._parent, self._use)

    def add(self, path: str, prefix: str, folder: str) -> None:
        """Scan a path that the user gave, a directory into `folder`. Raises OSError if it does not exist."""
        info = os.stat(path) if self._follow_links or path.endswith(("/", os.sep)) else os.lstat(path)
        source, name = Path(path), composed(Path(path).name)
        is_directory = stat.S_ISDIR(info.st_mode) and not is_link(info)
        self._excluded = self._patterns_in(source if is_directory else source.parent)
        if not is_directory:
            if not (self._excluded.names(name) or self._is_excluded_from_parent(source, False)):
                self._take(f"{prefix}/{name}", source, info)
        elif not (folder_name(path) and self._is_excluded_from_parent(source, True)):
            if folder and self._has_several_sources:
                self._excluded = IgnorePatterns()  # the directory is not the top level of the upload
            self._walk(source, f"{prefix}/{folder}" if folder else prefix, "", info)

    def _is_excluded_from_parent(self, path: Path, is_directory: bool) -> bool:
        if self._parent is None:
            return False
        relative = os.path.relpath(path, self._parent).replace(os.sep, "/")
        return self._excluded_from_parent.names(relative, is_directory=is_directory)

    def _walk(self, directory: Path, prefix: str, inside: str, info: os.stat_result) -> None:
        """Add every file below `directory`, including hidden ones. `inside` is the directory's path relative
        to the scan root: empty, or ending with a slash."""
        if not info.st_ino:
            info = directory.stat()  # on Windows, a directory entry has no inode number
        identity = info.st_dev, info.st_ino
        if identity in self._ancestors:
            parent = _display(self._ancestors[identity])
            self._add_error(directory, f"is a link loop back to its parent {parent}; exclude it")
            return
        try:
            with os.scandir(directory) as entries:
                ordered = sorted(entries, key=lambda entry: entry.name)
        except OSError as error:
            self._add_error(directory, f"cannot be listed: {error.strerror}")
            return
        self._ancestors[identity] = directory
        for entry in ordered:
            path, name = Path(entry.path), composed(entry.name)
            relative = inside + name + ("/" if self._is_directory(entry) else "")
            if self._excluded.names(relative) or self._is_excluded_from_parent(path, relative.endswith("/")):
                continue
            if is_hidden(f"/{relative}") and self._skips_hidden(
                relative, PlannedFile(f"{prefix}/{relative[len(inside) :]}", path, 0)
            ):
                continue
            try:
                # `entry.stat` would not follow a Windows junction.
                found = os.stat(entry) if self._follow_links else entry.stat(follow_symlinks=False)
            except OSError as error:
                if entry.is_symlink():
                    self._add_error(path, f"is a broken symbolic link: {error.strerror}")
                elif not isinstance(error, FileNotFoundError):  # a file that was just deleted is skipped
                    self._add_error(path, str(error.strerror))
                continue
            if stat.S_ISDIR(found.st_mode) and not is_link(found):
                self._walk(path, f"{prefix}/{name}", f"{inside}{name}/", found)
            else:
                self._take(f"{prefix}/{name}", path, found)
        del self._ancestors[identity]

    def _is_directory(self, entry: "os.DirEntry[str]") -> bool:
        links_to_directory = self._follow_links and entry.is_symlink() and os.path.isdir(entry.path)
        return links_to_directory or entry.is_dir(follow_symlinks=False)

    def _take(self, name: str, file: Path, info: os.stat_result) -> None:
        if error_text := _file_error(name, file, info):
            self._add_error(file, error_text)
        else:
            self.files.append(PlannedFile(name, file, info.st_size))

    def _add_error(self, path: Path, text: str) -> None:
        self.errors.append(f"{_display(path)}: {text}")


def _file_error(name: str, file: Path, info: os.stat_result) -> str | None:
    """Return the reason why this file cannot be stored as a page, or None if it can."""
    if is_link(info):
        return "is a symbolic link; store its target with --follow-links (follow_links=True), or exclude it"
    if not stat.S_ISREG(info.st_mode):
        return "is not a regular file"
    if info.st_size > PAGE_MAX_BYTES:
        return f"is too large: {info.st_size:,} bytes (file size limit: {PAGE_MAX_BYTES // GIB} GiB)"
    if not os.access(file, os.R_OK):
        return "is not readable: permission denied"
    if kind_of(name) in SYSTEM:
        return "invalid file name: it is reserved for the cluster's configuration"
    error_text = name_error(name)
    return f"invalid file name: {error_text}" if error_text else None


def _duplicate_errors(files: list[PlannedFile]) -> Iterator[str]:
    """Yield an error line for each file that has the same page name as an earlier file."""
    first: dict[str, Path] = {}
    for file in files:
        before = first.setdefault(file.name, file.path)
        if before is not file.path:
            yield f"{_display(file.path)}: has the same stored name ({file.name}) as {_display(before)}"


def _display(path: Path) -> str:
    """Format a path for display, escaping invalid UTF-8 and unprintable characters."""
    return printable(os.fsencode(path).decode(errors="backslashreplace"))


def with_page_names(paths: Iterable[str], files: Iterable[PlannedFile]) -> set[str]:
    """Return some paths, and the page names of those that are the local path of a file."""
    local = set(map(os.path.abspath, names := set(paths)))
    return names.union(it.name for it in (files if local else ()) if os.path.abspath(it.path) in local)


def _absolute(path: str | Path) -> str:
    return Path(os.path.abspath(path)).as_posix()


def _is_secret(relative: str, file: PlannedFile) -> bool:
    is_readable = file.path.is_file() and os.access(file.path, os.R_OK)
    return is_readable and secret_in(relative, file.head(HEAD_BYTES)) is not None


class HiddenFiles:
    """A filter for hidden files, and the record of those that it has left out.

    Args:
        exclude: The user's patterns. One such as `!.htaccess` includes that hidden file.
        is_public: Returns False for a page name that no visitor can read. Such a file is not left out.

    Attributes:
        files: The files and folders that were left out.
        included: The page names of the hidden files that the user has asked to publish.
    """

    def __init__(
        self, exclude: Sequence[str] = (), is_public: Callable[[str], bool] = lambda name: True, *,
        include_hidden: IncludeHidden = False,
    ) -> None:  # fmt: skip
        self._exclude, self._is_public, self.includes_all = exclude, is_public, include_hidden is True
        paths = () if isinstance(include_hidden, bool) else include_hidden
        named = [each for it in paths for each in (_absolute(it), "/" + it.removeprefix("./").lstrip("/"))]
        self._named = {each.rstrip("/") for it in named for each in (it, *folders_above(it))}
        self.files: list[PlannedFile] = []
        self.included: set[str] = set()
        self._names: set[str] = set()

    @cached_property
    def _patterns(self) -> IgnorePatterns:
        # Folders are matched like files, so that `!/docs/` does not include the hidden folders within it.
        return IgnorePatterns(["*", *(it.rstrip("/") or it for it in self._exclude)])

    @property
    def names(self) -> list[str]:
        """The page names of the files and of the outermost folders that were left out."""
        return sorted(it for it in self._names if f"{it}/" not in self._names)

    def skips(self, relative: str, file: PlannedFile) -> bool:
        """Return True to leave out a file or folder, given its path below what the user has named."""
        if not (is_hidden(path := f"/{relative}") and self._is_public(file.name)):
            return False
        parts = [it for it in (*folders_above(path), path) if is_hidden(it[it.rfind("/", 0, -1) :])]
        spellings = (it.rstrip("/") for it in (path, file.name, _absolute(file.path)))
        is_named = self.includes_all or not self._named.isdisjoint(spellings)
        if is_named or not any(self._patterns.names(it.strip("/")) for it in parts):
            self.included.add(file.name)
            return False
        # A checkout always has dotfiles. Any other secret is a mistake, which the review refuses.
        if "/." not in path and _is_secret(relative, file):
            return False
        self.files.append(file)
        self._names.add(file.name.removesuffix(path) + min(parts, key=len))
        return True

    def without(self, files: Iterable[PlannedFile], folder: str) -> list[PlannedFile]:
        """Return the files that remain among those for a folder, which has no trailing slash."""
        return [it for it in files if not self.skips(it.name.removeprefix(f"{folder}/"), it)]

    def report(self, tell: Callable[[str], None]) -> None:
        if self._names:
            tell(f"left out hidden files: {names_text(self.names)}; {PUBLISHING_ADVICE}")
