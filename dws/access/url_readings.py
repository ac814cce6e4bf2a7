"""The paths that servers may take one request target for.

A proxy passes the target on unchanged, and servers disagree on `..`: whether they resolve it at all, and
whether `%2F`, `%2E`, a backslash, `;parameters` and empty segments count. A request must therefore be allowed
under every reading.
"""

import re
from collections.abc import Iterator
from typing import Final
from urllib.parse import unquote

from dws.protocol.urls import normalize_path

_AMBIGUOUS: Final = re.compile(r"[/\\]\.\.([/\\;]|$)|^/[/\\]")
#: Some servers end a path or a segment at one of these characters, or decode the path a second time.
_SPECIAL: Final = re.compile(r"[\\;%?#\x00-\x1f]")
_READINGS_MAX: Final = 16
_PATH_MAX_CHARS: Final = 2048
#: What some servers replace before they resolve `..`. Python's URL library removes the parameters of only
#: the final segment. The last variant takes `//host/path` for a URL.
_VARIANTS: Final = tuple(
    (re.compile(pattern, re.IGNORECASE), replacement)
    for pattern, replacement in (
        ("%2e", "."), ("%2f", "/"), (r"\\|%5c", "/"), ("(;|%3b)[^/]*", ""), (";[^/]*$", ""),
        ("^//+[^/]*/?", "/"),
    )
)  # fmt: skip


def is_ambiguous(path: str) -> bool:
    """Return True if servers disagree on a decoded path."""
    return _AMBIGUOUS.search(path) is not None


def is_plain(raw_path: str, path: str) -> bool:
    """Return True if all servers take a request target for its normalized `path`, apart from letter case."""
    return unquote(raw_path) == path and not (_SPECIAL.search(path) or "%2f" in raw_path.lower())


def other_readings(raw_path: str, path: str) -> set[str] | None:
    """Return the normalized paths that a server could take a path for, apart from its own normalized form.

    `path` is `raw_path` after percent-decoding. Return None if there are too many readings to check.
    """
    if not is_ambiguous(path):
        return set()
    if len(raw_path) > _PATH_MAX_CHARS:
        return None
    spellings, readings = {raw_path}, set()
    for pattern, replacement in _VARIANTS:
        spellings |= {pattern.sub(replacement, it) for it in spellings}
    for spelling in spellings:
        segments = spelling.split("/")[1:]
        merged = [*filter(None, segments[:-1]), *segments[-1:]]
        for reading in (*_paths_passed(segments), *_paths_passed(merged)):
            readings.add(normalize_path(unquote(reading)))
            if len(readings) > _READINGS_MAX:
                return None
    return readings - {normalize_path(path)}


def _paths_passed(segments: list[str]) -> Iterator[str]:
    """Yield each folder that a `..` leaves, in which a server that ignores `..` stays, and the result."""
    resolved: list[str] = []
    has_descended = False
    for segment in segments:
        if segment == "..":
            if has_descended:
                yield "/".join(["", *resolved, ""])
            del resolved[-1:]
            has_descended = False
        elif segment != ".":
            resolved.append(segment)
            has_descended = True
    yield "/" + "/".join(resolved)
