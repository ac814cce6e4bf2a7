"""Mapping of page names to local file paths for `dws get`. All paths are checked before any is written.

A prefix matches whole segments: /docs covers the page /docs and everything under /docs/, but not /docs-old.
"""

import os
import sys
from collections.abc import Callable, Iterable
from itertools import groupby
from operator import itemgetter
from pathlib import Path
from typing import Final

from dws.cli.output import printable, warn
from dws.errors import BadName, DwsError
from dws.protocol.names import SYSTEM, check_name, kind_of, name_error
from dws.sdk.inputs.local_names import file_identity, is_link, nearest_existing, windows_name_error

#: A page name, and its path relative to the target directory.
Target = tuple[str, str]
#: How often `unfit_targets` goes through the targets: to sort them, and to check them.
PASSES: Final = 2
_CACHED_FOLDERS_MAX: Final = 1000
STRAY_RETURN: Final = "it has a carriage return, so check whether the script has Windows line ends (CRLF)"


def meant_name(text: str) -> str:
    """Return the page name that `shop/a`, `s3://shop/a` or `dws://shop/a` probably stands for."""
    return "/" + text.removeprefix("s3://").removeprefix("dws://").lstrip("/")


def check_name_or_prefix(name: str, is_prefix: bool) -> None:
    """Raise BadName unless `name` is a valid page name. A prefix may also be `/` or end in a slash."""
    if name and not name.startswith("/") and not name_error(meant_name(name).rstrip("/")):
        suggestion = f"did you mean {printable(meant_name(name))}?"
        raise BadName(f"file name {name[:80]!r}: must start with '/'; {suggestion}")
    if not is_prefix:
        check_name(name)
    elif not name or name_error(name.removesuffix("/") + "/page"):
        check_name(name.removesuffix("/"))


def check_typed_target(name: str) -> None:
    """Raise BadName if a new name seems to come from a script with Windows line ends.

    `/shop/private\\r/` is a valid folder, but the rules that protect `/shop/private/` do not cover it.
    """
    if "\r" in name.removesuffix("/Icon\r"):
        # No client can store a top-level folder with a control character.
        remedy = "" if name_error(name) else "; if the name is right, use S3 or the Python API"
        raise BadName(f"file name {name[:80]!r}: {STRAY_RETURN}{remedy}")


def reject_tenancy_history(names: Iterable[str]) -> None:
    """Raise BadName if a command asks for the history of the cluster's configuration, which has none."""
    if name := next((it for it in names if kind_of(f"{it}/") in SYSTEM), None):
        raise BadName(f"file name {name[:80]!r}: the cluster's configuration has no history; see `dws audit`")


def relative(name: str, prefix: str) -> str:
    """Return the local path of a page under `prefix`, relative to the target directory.

    The name comes from the cluster, so it is validated again to prevent path traversal.
    """
    check_name(name)
    stem = prefix.rstrip("/")
    return name.rpartition("/")[2] if name == stem else name[len(stem) + 1 :]


def unfit_targets(
    targets: Callable[[], Iterable[Target]], directory: Path, *, skip_unfit: bool,
    on_checked: Callable[[], None] = lambda: None,
) -> set[Target]:  # fmt: skip
    """Return the pages that cannot be saved under `directory`. Call `on_checked` for each page.

    If there are any, raise a DwsError that lists them. With `skip_unfit`, print warnings instead.
    """
    unfit = _unfit(targets(), directory, on_checked)
    lines = sorted({printable(text) for text in unfit.values()})
    if lines and not skip_unfit:
        raise DwsError(
            f"these files cannot be saved under {directory}, so nothing was written; use "
            "--skip-unfit to skip them:\n  " + "\n  ".join(lines)
        )
    for line in lines:
        warn(f"skipped: {line}")
    return set(unfit)


def _unfit(targets: Iterable[Target], directory: Path, on_checked: Callable[[], None]) -> dict[Target, str]:
    """Return the reason for each page that cannot be saved as a file. Of /a and /a/b, /a is rejected."""
    from dws.runtime.spill import Sorter  # imported late, so that `--help` does not load msgspec

    checker, identity = _PathChecker(directory), file_identity(directory)
    # With a slash at its end, a path sorts directly before the paths below it.
    keyed = ((identity(path) + "/", (name, path)) for name, path in targets)
    unfit: dict[Target, str] = {}
    above: dict[str, Target] = {}
    for key, same in groupby(Sorter(list[tuple[str, Target]], itemgetter(0), keyed), itemgetter(0)):
        above = {prefix: target for prefix, target in above.items() if key.startswith(prefix)}
        competing = [target for _, target in same]
        first_name, _ = competing[0]
        for name, path in competing:
            if name != first_name:
                unfit[name, path] = f"{name} and {first_name} would both be saved as {path}"
            elif error := checker.error(path):
                unfit[name, path] = f"{name}: {error}"
            else:
                for file in above.values():
                    unfit.setdefault(file, f"{file[0]} would be a file, but {name} needs a folder there")
            on_checked()
        above[key] = competing[0]
    return unfit


class _PathChecker:
    """Checks whether files can be created under a directory, which need not exist yet."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        if sys.platform != "win32":
            self._name_max = os.pathconf(nearest_existing(directory), "PC_NAME_MAX")
        self._folders: dict[str, str] = {"": ""}

    def error(self, path: str) -> str:
        """Return the reason why a file cannot be created at `path`, or "" if it can."""
        if len(self._folders) > _CACHED_FOLDERS_MAX:
            self._folders = {"": ""}
        parent, _, name = path.rpartition("/")
        error = self._folder_error(parent) or self._name_error(name)
        if not error and (self._directory / path).is_dir():
            error = f"{self._directory / path} is a directory"
        return error

    def _folder_error(self, path: str) -> str:
        if path not in self._folders:
            parent, _, name = path.rpartition("/")
            error = self._folder_error(parent) or self._name_error(name)
            folder = self._directory / path
            if not error and os.path.lexists(folder) and is_link(folder.lstat()):
                # The link could point anywhere, and page names are untrusted.
                error = f"{folder} is a symbolic link, which is not followed; remove it first"
            elif not error and folder.exists() and not folder.is_dir():
                error = f"{folder} is a file, but a directory is needed there"
            self._folders[path] = error
        return self._folders[path]

    def _name_error(self, name: str) -> str:
        if sys.platform == "win32":
            return windows_name_error(name)
        try:
            size = len(os.fsencode(name))
        except UnicodeEncodeError:
            return "the file name cannot be encoded in the locale's character set"
        if size > self._name_max:
            return f"file name too long: {name[:20]}… has {size:,} bytes (limit: {self._name_max} bytes)"
        return ""
