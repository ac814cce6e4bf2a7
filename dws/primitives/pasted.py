"""Removes what editors, shells and chat programs add to a pasted value or a saved file."""

import re
from typing import Final

import webencodings

#: Finds an invalid byte in the result of `decode_text`. NUL comes from UTF-16 without a byte order mark.
UNREADABLE: Final = re.compile("[\ufffd\0]")
_BLANKS: Final = "\ufeff\u200b \t\r\n\xa0"
_QUOTES: Final = ('""', "''", "``", "<>", "“”", "„“", "\u2018\u2019")


def decode_text(data: bytes, errors: str = "replace") -> str:
    """Return a file's text with Unix line ends. It is UTF-8, unless a byte order mark says UTF-16.

    By default, an invalid byte becomes U+FFFD. That is for stored files, which can no longer be refused.
    """
    return re.sub(r"\r\n?", "\n", webencodings.decode(data, "utf-8", errors)[0])


def checked_text(data: bytes, file: object) -> str:
    """Like `decode_text`, but raise ValueError with the file, the line and the remedy for a bad byte."""
    try:
        valid, nul, _ = decode_text(data, "strict").partition("\0")
        if not nul:
            return valid
    except UnicodeDecodeError as error:
        valid = decode_text(error.object[: error.start].decode(error.encoding).encode())
    raise ValueError(not_text(file, valid.count("\n") + 1))


def not_text(file: object, line: int) -> str:
    """Return the error message for a line that cannot be decoded."""
    return f"{file}, line {line}: this is not UTF-8 text; save the file with that encoding"


def unquoted(text: str) -> str:
    """Remove the blanks and one pair of quotes around a value. Not for passwords, which may have both."""
    text = text.strip().strip(_BLANKS)
    return (text[:1] + text[-1:] in _QUOTES and text[1:-1].strip(_BLANKS)) or text


def bare_credential(text: str) -> str:
    """Return a token or key without quotes, and without a label such as `DWS_TOKEN=` or `Bearer`."""
    label = r"(?i)^(?:(?:export |\$env:)?DWS_(?:TOKEN|KEY|BACKUP_KEY) *=|(?:Authorization: *)?Bearer )(?=.)"
    return unquoted(re.sub(label, "", unquoted(text)))
