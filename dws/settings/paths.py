"""Parsers for local paths. They raise ValueError for a remote location, such as `s3://offsite/dws`.

Linux accepts such a text as a relative path, so a command would otherwise write to a folder named `s3:`.
"""

import os
import re
import sys
from pathlib import Path
from typing import Final

_REMOTE: Final = re.compile(
    r"""(?x)
      [^/]* :[/\\]                         # a URL, host:/path or C:\path
    | [^/@]+ @ (?!\d{4}-\d\d) [^/:]+ :     # user@host:path, but not a time as in daily@2026-12-24T18:00
    | \\\\                                 # \\server\share
    """
)
#: `host:path`, as scp and rclone take it. Files often have such names, so only a new directory is refused.
_HOST_AND_PATH: Final = re.compile(r"[\w.-]+:(?!\d)")
#: A drive or a network share, which Windows opens like any other path.
_WINDOWS_ROOT: Final = re.compile(r"[A-Za-z]:|\\\\")


def parse_path_text(text: str, *, is_directory: bool = False) -> str:
    """Return a local path with a leading `~` expanded, which a shell omits in `--data=~/dws`."""
    if sys.platform == "win32" and _WINDOWS_ROOT.match(text):
        return text
    exists = os.path.lexists(text)
    if _REMOTE.match(text) or (is_directory and not exists and _HOST_AND_PATH.match(text)):
        shown = re.sub(r"(//[^/:]*):[^/]*@", r"\1:***@", text)
        raise ValueError(
            f"{shown!r} looks like a URL or a path on another host, but only a local path works here;"
            " mount or copy the remote files, or put ./ before a local name"
        )
    if _REMOTE.match(str(Path(text))):
        # pathlib drops a leading `./`, and a child process would refuse the path without it.
        return f"{Path.cwd()}/{text}"
    return text if exists else os.path.expanduser(text)


def parse_path(text: str) -> Path:
    return Path(parse_path_text(text))


def parse_paths(text: str) -> tuple[Path, ...]:
    """Parse paths that are separated by commas."""
    return tuple(map(parse_path, filter(None, text.split(","))))
