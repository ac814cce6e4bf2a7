"""Parsers for parameters that several S3 operations share. An invalid value raises S3Error."""

from base64 import b64decode, urlsafe_b64encode
from collections.abc import Callable, Mapping
from typing import Final
from urllib.parse import quote

from dws.protocol.limits import LIST_MAX_ENTRIES
from dws.web.s3.wire.errors import S3Error
from dws.web.s3.wire.xml import NOT_IN_XML

PARTS_MAX: Final = 10_000


def parse_uint(name: str, text: str) -> int:
    text = text.strip()
    if not (text.isascii() and text.isdigit() and len(text) < 20):
        raise S3Error("InvalidArgument", f"{name} must be a non-negative integer, got {text[:40]!r}")
    return int(text)


def parse_count(name: str, text: str, limit: int) -> int:
    count = parse_uint(name, text)
    if not 1 <= count <= limit:
        raise S3Error("InvalidArgument", f"{name} must be from 1 to {limit:,}, got {count:,}")
    return count


def parse_part_number(text: str) -> int:
    return parse_count("the part number", text, PARTS_MAX)


def limit_of(query: Mapping[str, str], name: str) -> int:
    """Return the maximum number of entries in one listing response, from the query parameter `name`."""
    return min(parse_uint(name, query[name]), LIST_MAX_ENTRIES) if query.get(name) else LIST_MAX_ENTRIES


def token_after(last: str) -> str:
    """Return the continuation token of a listing whose last entry is `last`."""
    return urlsafe_b64encode(last.encode()).decode()


def parse_token(token: str) -> str:
    """Return the entry after which a listing with this continuation token starts."""
    try:
        return b64decode(token, b"-_", validate=True).decode()
    except ValueError:
        raise S3Error("InvalidArgument", "invalid continuation token") from None


def key_encoder(query: Mapping[str, str]) -> Callable[[str], str]:
    """Return the function that encodes object keys in a listing, as selected by `encoding-type`."""
    encoding = query.get("encoding-type", "")
    if encoding not in ("", "url"):
        raise S3Error("InvalidArgument", f"encoding-type must be 'url', got {encoding[:40]!r}")
    return quote if encoding else str


def next_marker(query: Mapping[str, str], key: str) -> str:
    """Return the key from which a client continues a truncated listing, encoded like the listing's keys."""
    if NOT_IN_XML.search(marker := key_encoder(query)(key)):
        # The client would continue from a replacement character, and silently miss objects.
        text = f"the listing would continue at the key {key[:80]!r}, which XML cannot represent"
        raise S3Error("InvalidArgument", f"{text}; list with encoding-type=url, or with ListObjectsV2")
    return marker
