"""Text files as people save them: with a byte order mark, CRLF, in UTF-16, with spaces at the ends of lines.

What lives here: which encoding a file is in, and its lines. What must not: what they mean.
"""

import io
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import webencodings

from dws.primitives.pasted import UNREADABLE, not_text
from dws.settings.paths import parse_path
from loadgen.plan import PlanError

#: Of a list; so many are in memory when they are read.
LINES_MAX: Final = 1_000_000
TEXT_MAX_CHARS: Final = 100_000_000


def check_local(path: str | Path) -> None:
    """Raise PlanError if `path` is a URL or a path on another host."""
    try:
        parse_path(str(path))
    except ValueError as error:
        raise PlanError(str(error)) from None


def numbered(path: str | Path) -> Iterator[tuple[int, str]]:
    """Each line that says something, without white space at its ends, and its number. PlanError, with the
    line, where the file cannot be read."""
    return ((number, said) for number, line in _lines(path) if (said := line.strip()))


def read_text(path: str | Path) -> str:
    """All of it, with \\n at the ends of lines. PlanError as above."""
    text = io.StringIO()
    for _, line in _lines(path):
        text.write(line)
        if text.tell() > TEXT_MAX_CHARS:
            raise PlanError(f"{path} is too large (limit: {TEXT_MAX_CHARS:,} characters)")
    return text.getvalue()


def _lines(path: str | Path) -> Iterator[tuple[int, str]]:
    check_local(path)
    try:
        with Path(path).open("rb") as file:
            # A trace may be too large to decode at once, so only its byte order mark is read here.
            encoding = webencodings.decode(file.peek()[:3], "utf-8")[1].name
            with io.TextIOWrapper(file, encoding, "replace") as lines:
                for number, line in enumerate(lines, 1):
                    if UNREADABLE.search(line):
                        raise PlanError(not_text(path, number))
                    yield number, line.removeprefix("\ufeff")
    except OSError as error:
        raise PlanError(f"{path} cannot be read: {error.strerror or error}") from None


def read_lines(path: str | Path) -> list[tuple[int, str]]:
    """As `numbered`, of a list, without lines that start with #."""
    found = [(number, line) for number, line in numbered(path) if not line.startswith("#")]
    if len(found) > LINES_MAX:
        raise PlanError(f"{path} contains too many lines (limit: {LINES_MAX:,})")
    return found
