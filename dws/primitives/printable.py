"""Makes names safe to show in a terminal or a log."""

import re
import shlex
from typing import Final

#: Matches a control character: C0, DEL or C1.
CONTROL: Final = re.compile(r"[\x00-\x1f\x7f-\x9f]")
_IN_MESSAGE: Final = re.compile(rf"(?!\n  ){CONTROL.pattern}")
_IN_LINES: Final = re.compile(r"[\x00-\x09\x0b-\x1f\x7f-\x9f]")


def printable(text: str) -> str:
    """Return `text` with its unprintable characters escaped."""
    return text if text.isprintable() else "".join(c if c.isprintable() else ascii(c)[1:-1] for c in text)


def escape_controls(text: str) -> str:
    """Return `text` with only its control characters escaped, so that joiners and special spaces stay."""
    return CONTROL.sub(_escaped, text)


def printable_message(text: str) -> str:
    """Return a message with its control characters escaped.

    A line break stays only before an indented line, so a name cannot pose as the start of another message.
    """
    return _IN_MESSAGE.sub(_escaped, text)


def printable_lines(text: str) -> str:
    """Return `text` with its control characters escaped, except the line breaks."""
    return _IN_LINES.sub(_escaped, text)


def shell_word(word: str) -> str:
    """Quote a word so that it works when it is copied from a terminal, which shows no control character."""
    if not CONTROL.search(word):
        return shlex.quote(word)
    special = re.compile(rf"['\\]|{CONTROL.pattern}")
    return "$'" + special.sub(lambda it: "".join(f"\\{byte:03o}" for byte in it[0].encode()), word) + "'"


def _escaped(found: re.Match[str]) -> str:
    return printable(found[0])
