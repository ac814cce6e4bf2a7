"""The handling of the arguments and pipes of Windows' shells. It changes nothing on other systems."""

import errno
import os
import re
import stat
import sys
from collections.abc import Iterable, Iterator

import click


def expand_wildcards(paths: Iterable[str]) -> Iterator[str]:
    """Yield the local paths with `*` and `?` expanded, which cmd and PowerShell leave to the program."""
    for path in paths:
        if sys.platform == "win32" and ("*" in path or "?" in path):
            import glob

            # Brackets are ordinary characters on Windows, as in `pages\[slug]\*.js`.
            yield from sorted(glob.glob(path.replace("[", "[[]"))) or [path]
        else:
            yield path


def page_prefix(text: str) -> str:
    """Return a prefix of page names. Refuse a Windows path, which would become a part of each name."""
    if sys.platform == "win32" and ("\\" in text or re.match(r"[A-Za-z]:/", text)):
        raise click.BadParameter(f"{text} is a Windows path; write a prefix such as /docs/api")
    return text


def is_broken_pipe(error: BaseException) -> bool:
    """Return True if the reader of stdout has exited, which Windows reports as an invalid argument."""
    if sys.platform == "win32" and isinstance(error, OSError) and error.errno == errno.EINVAL:
        # The C library's `write` sets neither of these, unlike the calls that take paths or sockets.
        is_from_write = error.filename is None and getattr(error, "winerror", None) is None
        return is_from_write and stat.S_ISFIFO(os.fstat(1).st_mode)
    return False


def git_bash_hint(message: str) -> str:
    """Return a hint if an error message quotes a path that Git Bash may have made of a page name, or ""."""
    if sys.platform == "win32" and "MSYSTEM" in os.environ and re.search(r"\b[A-Za-z]:/", message):
        return "\nGit Bash turns arguments such as /blog into Windows paths; run: export MSYS_NO_PATHCONV=1"
    return ""
