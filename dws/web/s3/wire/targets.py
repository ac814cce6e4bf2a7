"""Parsing of an S3 request's bucket, object key and parameters. An invalid value raises S3Error."""

from base64 import b64decode, urlsafe_b64encode
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Final, NamedTuple
from urllib.parse import parse_qsl, quote, unquote

from dws.protocol.limits import LIST_MAX_ENTRIES
from dws.web.base.content.conditional import STORED_HEADERS
from dws.web.s3.wire.errors import S3Error
from dws.web.s3.wire.xml import NOT_IN_XML
from dws.web.server.headers import is_header

if TYPE_CHECKING:  # this loads the HTTP server, which `dws import` must do without on other systems
    from dws.web.server.exchange import Exchange

_PARAMETERS_MAX: Final = 200
#: The prefixes of the headers that can also be parameters of a presigned URL, or fields of a form.
MOVABLE_HEADERS: Final = (*STORED_HEADERS, "content-type", "content-md5", "content-range", "x-amz-", "if-")
#: AWS's JavaScript SDK presigns uploads with the checksum of an empty body, which must be ignored.
_EMPTY_CHECKSUM: Final = ("x-amz-checksum-crc32", "AAAAAA==")

PARTS_MAX: Final = 10_000


class Target(NamedTuple):
    """The parts of a request's URL. `bucket` and `key` are percent-decoded, unvalidated, and may be empty.

    Attributes:
        is_virtual: True if the bucket is in the host name instead of the path.
    """

    bucket: str
    key: str
    query: dict[str, str]
    is_virtual: bool = False


def target_of(exchange: "Exchange", host_bucket: str) -> Target:
    """Parse the URL of an S3 request. `host_bucket` is the bucket in its host name, or "". Raises S3Error."""
    try:
        path = unquote(exchange.raw_path, errors="strict")[1:]
        query = _parse_query(exchange) if exchange.query_string else {}
    except UnicodeDecodeError:
        raise S3Error("InvalidURI", "the path or the query is not valid UTF-8") from None
    except ValueError:
        raise S3Error("InvalidURI", f"too many query parameters (limit: {_PARAMETERS_MAX})") from None
    if host_bucket:
        return Target(host_bucket, path, query, is_virtual=True)
    bucket, _, key = path.partition("/")
    return Target(bucket, key, query)


def _parse_query(exchange: "Exchange") -> dict[str, str]:
    text = exchange.query_string
    pairs = parse_qsl(text, keep_blank_values=True, errors="strict", max_num_fields=_PARAMETERS_MAX)
    query = dict(pairs)
    if query.get("events", "").startswith("s3:"):
        # This is MinIO's ListenBucketNotification. With any other error code, mc also cancels its copying.
        text = "listening for bucket events is not supported; run `mc mirror` without --watch, on a timer"
        raise S3Error("NotImplemented", text)
    # A signature must cover every value. A public link may well have two cache busters.
    is_signed = "authorization" in exchange.headers or "X-Amz-Signature" in query or "Signature" in query
    if is_signed and len(query) < len(pairs):
        raise S3Error("InvalidArgument", "the query string contains a duplicate parameter")
    return query


def headers_in(query: Mapping[str, str]) -> dict[str, str]:
    """Return the headers that a presigned URL carries in its query string. Raises S3Error."""
    # In a URL with Signature Version 2, Expires belongs to the signature.
    reserved = "Expires" if "Signature" in query else ""
    return {
        name.lower(): header_value(name, value)
        for name, value in query.items()
        if name.lower().startswith(MOVABLE_HEADERS) and name != reserved and (name, value) != _EMPTY_CHECKSUM
    }


def header_value(name: str, text: str) -> str:
    """Return a query parameter or a form field as it would have arrived in a header. Raises S3Error."""
    value = text.encode().decode("latin-1")
    if not is_header(name, value):
        raise S3Error("InvalidArgument", f"{name[:80]} contains a character not allowed in a header")
    return value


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
