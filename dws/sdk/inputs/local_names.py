"""The rules by which the file names of macOS and Windows differ from page names."""

import os
import re
import stat
import sys
import unicodedata
from collections.abc import Callable
from pathlib import Path
from typing import Final

from dws.primitives.printable import printable

# These patterns are compiled on first use, because only Windows needs them.
_FORBIDDEN: Final = r'[<>:"\\|?*\x00-\x1f]'
_DEVICE: Final = r"(?i)(CON|PRN|AUX|NUL|CONIN\$|CONOUT\$|(COM|LPT)[0-9¹²³]) *(\..*)?"
#: An 8.3 name, such as PROGRA~1, which Windows gives to a file in addition to its long name.
_SHORT_NAME: Final = r"(?=[^.]{3,8}(\.|$))[^. ]+~[1-9][0-9]*(\.[^.]{1,3})?"
_WINDOWS_NAME_MAX: Final = 255


def windows_name_error(name: str) -> str:
    """Return the reason why Windows cannot safely use a segment of a page name as a file name, or ""."""
    if found := re.search(_FORBIDDEN, name):
        return f"Windows does not allow {printable(found[0])} in a file name"
    if name.endswith((".", " ")):
        return "Windows does not allow a dot or a space at the end of a file name"
    if found := re.fullmatch(_DEVICE, name):
        return f"Windows reserves the name {found[1]} for a device"
    if re.fullmatch(_SHORT_NAME, name):
        return f"on Windows, {name} can be the short name of another file"
    if (length := len(name.encode("utf-16-le")) // 2) > _WINDOWS_NAME_MAX:
        return f"file name too long: {name[:20]}… has {length:,} characters (limit: {_WINDOWS_NAME_MAX})"
    return ""


def composed(name: str) -> str:
    """Return a file name in Unicode form NFC on macOS, which often stores `é` as `e` and an accent."""
    return unicodedata.normalize("NFC", name) if sys.platform == "darwin" else name


def is_link(info: os.stat_result) -> bool:
    """Return True if this result of `lstat` describes a symbolic link or a Windows junction."""
    if sys.platform == "win32" and getattr(info, "st_reparse_tag", 0) == stat.IO_REPARSE_TAG_MOUNT_POINT:
        return True
    return stat.S_ISLNK(info.st_mode)


def nearest_existing(directory: Path) -> Path:
    """Return the directory or its nearest parent that exists. On a missing drive, return the directory."""
    return next((path for path in (directory, *directory.absolute().parents) if path.exists()), directory)


def file_identity(directory: Path) -> Callable[[str], str]:
    """Return a function that has the same result for all paths that name one file below `directory`."""
    return _without_case if _ignores_case(nearest_existing(directory)) else composed


def _without_case(path: str) -> str:
    if sys.platform == "win32":
        # NTFS compares single characters, so ß and ss differ.
        return "".join(upper if len(upper := letter.upper()) == 1 else letter for letter in path)
    return composed(composed(path).casefold())


def _ignores_case(directory: Path) -> bool:
    """Test the directory's file system, because every operating system can mount both kinds."""
    probe = directory / f".dws-{os.urandom(8).hex()}.part"
    try:
        probe.touch(exist_ok=False)
    except OSError:
        return sys.platform != "linux"
    try:
        return probe.with_name(probe.name.upper()).exists()
    finally:
        probe.unlink()
