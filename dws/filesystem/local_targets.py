"""Checks the local files that fsspec's `get` has chosen for pages, before any of them is written."""

import errno
import os
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

from dws.filesystem.os_errors import os_error
from dws.sdk.inputs.local_names import file_identity, windows_name_error


def check_targets(pairs: Sequence[tuple[str, str]], is_folder: Callable[[str], bool]) -> None:
    """Raise OSError if one of these (page name, local path) pairs is unsafe, or would overwrite another."""
    if sys.platform == "win32":
        for name, path in pairs:
            _check_for_windows(name, path)
    if len(pairs) < 2:
        return
    identity = file_identity(Path(os.path.dirname(pairs[-1][1])))
    first: dict[str, tuple[str, str]] = {}
    for name, path in pairs:
        other, other_path = first.setdefault(identity(path), (name, path))
        if other_path != path and not (is_folder(name) and is_folder(other)):
            raise os_error(errno.EEXIST, path, f"{name} and {other} would be saved as the same file")


def _check_for_windows(name: str, path: str) -> None:
    """Check the last segments of the path, as far as they come from the page name and not from the caller."""
    for segment, local in zip(reversed(name.split("/")), reversed(path.split("/")), strict=False):
        if segment != local:
            return
        if error := windows_name_error(segment):
            raise os_error(errno.EINVAL, name, error)
