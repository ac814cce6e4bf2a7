"""Credentials go to the server, and into no output, report or error.

What lives here: taking them out of a URL, and masking them in text and in a command. What must not: sending
them (http_access).
"""

import re
from base64 import b64encode
from collections.abc import Sequence
from itertools import pairwise
from typing import Final
from urllib.parse import unquote_to_bytes

from loadgen.plan import PlanError

_MASK: Final = "***"
_SCHEME: Final = r"[A-Za-z]+://"
_USER: Final = r"[^/?#]*"
#: The same with a /, ? or # in the password: what follows the colon is no port.
_UNENCODED_USER: Final = r"[^/?#:\[]*:(?!//|\d+[/?#])[^@]*[/?#].*"
_URL: Final = re.compile(rf"({_SCHEME})?+(?:({_USER})|{_UNENCODED_USER})@")
_SECRET: Final = r"(?:pass(?:word|wd)?|pwd|secret|token|(?:api|access|secret)[-_]?key|signature)"
_IN_TEXT: Final = (
    re.compile(r"(://)[^/?#\s]*(?=@)"),
    re.compile(rf"((?:{_SECRET}|[?&]key|[?&]sig)=)[^&\s]*[^&\s:']", re.I),
    re.compile(rf'({_SECRET}"\s*:\s*")(?:[^"\\]|\\.)*', re.I),
)
_FIELD: Final = re.compile(
    rf"^((?:--header=)?\s*[\w-]*(?:auth|cookie|key|session|{_SECRET})[\w-]*\s*:\s*).*", re.I | re.S
)
_OPTION: Final = re.compile(rf"^((?:--option=)?[\w-]*{_SECRET}=)[^&]*", re.I)


def split_credentials(url: str) -> tuple[str, str]:
    """The URL without name and password, and the value of `Authorization` that they make, empty without."""
    match = _URL.match(url)
    if match is None:
        return url, ""
    if match[2] is None:
        raise PlanError(
            "invalid URL: the port is not a number, or the password contains /, ? or # (write these as "
            "%2F, %3F, %23)"
        )
    name, _, password = match[2].partition(":")
    pair = unquote_to_bytes(f"{name}:{password}".encode(errors="surrogateescape"))
    return (match[1] or "") + url[match.end() :], f"Basic {b64encode(pair).decode()}"


def masked(text: str) -> str:
    """Without names and passwords of URLs, and without values that are called password, token or the like."""
    for pattern in _IN_TEXT:
        text = pattern.sub(rf"\1{_MASK}", text)
    return text


def masked_command(words: Sequence[str]) -> list[str]:
    """The same of a command, in which header fields and URLs without a scheme can be told, too."""
    return [masked(_masked_word(before, word)) for before, word in pairwise(["", *words])]


def _masked_word(before: str, word: str) -> str:
    if before in ("-H", "-kH", "--header") or word.startswith(("-H", "-kH", "--header=")):
        return _FIELD.sub(rf"\1{_MASK}", word)
    flag = word[: word.find("=") + 1] if word.startswith("--") else ""
    match = _URL.match(word, len(flag))
    if match and ":" in match[0] and (flag[:-1] or before) not in ("--body", "--expect", "--option"):
        return f"{flag}{match[1] or ''}{_MASK}@{word[match.end() :]}"
    return _OPTION.sub(rf"\1{_MASK}", word)
