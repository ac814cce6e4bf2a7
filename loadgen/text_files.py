"""Text files as people save them: with a byte order mark, CRLF, in UTF-16, with spaces at the ends of lines.

What lives here: which encoding a file is in, and its lines. What must not: what they mean.
"""

import codecs
import io
from collections.abc import Iterator
from pathlib import Path
from typing import Final, TextIO

from dws.settings.paths import parse_path
from loadgen.plan import PlanError

#: Of a list; so many are in memory when they are read.
LINES_MAX: Final = 1_000_000
TEXT_MAX_CHARS: Final = 100_000_000
_MARKS: Final = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),  # before UTF-16, whose mark it begins with
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
_START_BYTES: Final = 4096


def check_local(path: str | Path) -> None:
    """Raise PlanError if `path` is a URL or a path on another host."""
    try:
        parse_path(str(path))
    except ValueError as error:
        raise PlanError(str(error)) from None


def open_text(path: str | Path) -> TextIO:
    """In the encoding that its mark says, UTF-8 without one. OSError if it cannot be read, PlanError if it is
    no text."""
    check_local(path)
    with Path(path).open("rb") as file:
        start = file.read(_START_BYTES)
    encoding = next((name for mark, name in _MARKS if start.startswith(mark)), "utf-8")
    if encoding == "utf-8" and b"\0" in start:
        raise PlanError(
            f"{path} contains NUL bytes, so it is binary or UTF-16 without a byte order mark; save it as "
            "UTF-8"
        )
    return Path(path).open(encoding=encoding)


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
    number = 0
    try:
        with open_text(path) as file:
            for number, line in enumerate(file, 1):
                yield number, line
    except UnicodeDecodeError as error:
        what = f"{error.object[error.start : error.start + 1].hex()} is not valid {error.encoding.upper()}"
        where = f"after line {number:,}" if number else "at the start of the file"
        raise PlanError(f"{path} cannot be read as text: byte {what}, {where}; save it as UTF-8") from None
    except OSError as error:
        raise PlanError(f"{path} cannot be read: {error.strerror or error}") from None


def read_lines(path: str | Path) -> list[tuple[int, str]]:
    """As `numbered`, of a list, without lines that start with #."""
    found = [(number, line) for number, line in numbered(path) if not line.startswith("#")]
    if len(found) > LINES_MAX:
        raise PlanError(f"{path} contains too many lines (limit: {LINES_MAX:,})")
    return found
