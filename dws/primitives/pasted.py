"""Removes what editors, shells and chat programs add to a pasted value or a saved file."""

import codecs
import re
from typing import Final

_BLANKS: Final = "\ufeff\u200b \t\r\n\xa0"
_QUOTES: Final = ('""', "''", "``", "<>", "“”", "„“", "\u2018\u2019")


def decoded(data: bytes, errors: str = "strict") -> str:
    """Return the text of a file in UTF-8 or UTF-16, with Unix line ends and no byte order mark."""
    is_utf16 = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    text = data.decode("utf-16" if is_utf16 else "utf-8-sig", errors)
    return re.sub(r"\r\n?", "\n", text)


def unquoted(text: str) -> str:
    """Remove the blanks and one pair of quotes around a value. Not for passwords, which may have both."""
    text = text.strip().strip(_BLANKS)
    return (text[:1] + text[-1:] in _QUOTES and text[1:-1].strip(_BLANKS)) or text


def bare_credential(text: str) -> str:
    """Return a token or key without quotes, and without a label such as `DWS_TOKEN=` or `Bearer`."""
    label = r"(?i)^(?:(?:export |\$env:)?DWS_(?:TOKEN|KEY|BACKUP_KEY) *=|(?:Authorization: *)?Bearer )(?=.)"
    return unquoted(re.sub(label, "", unquoted(text)))
