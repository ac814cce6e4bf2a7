"""Page representations, response headers, conditional requests and ranges (RFC 9110), without I/O."""

import codecs
import re
from collections.abc import Collection, Mapping, Sequence
from datetime import UTC, datetime
from email.utils import formatdate
from functools import lru_cache
from time import time
from typing import Final
from zlib import crc32

from msgspec import Struct
from msgspec.structs import replace
from werkzeug.datastructures import ETags
from werkzeug.http import parse_date, parse_etags

from dws.primitives.stored_times import is_misdated
from dws.protocol.messages import Record
from dws.sdk.inputs.content_types import is_text
from dws.sdk.inputs.guessed_types import page_type
from dws.web.base.content.encodings import ENCODINGS, is_compressible
from dws.web.server.headers import ANY_ORIGIN, NOSNIFF, TEXT_HEADERS, Headers, is_header
from dws.web.server.request_fields import KnownFields, text_of

#: Headers, besides If-None-Match, which show that the client already has a version of the page.
_VERSION_HEADERS: Final = ("if-modified-since", "if-match", "if-unmodified-since", "if-range")

_RANGE: Final = re.compile(r"[ \t]*bytes[ \t]*=[ \t]*(?P<first>[0-9]*)-(?P<last>[0-9]*)[ \t]*", re.IGNORECASE)

#: The optional suffix of an ETag: an encoding, and then the digest of a precompressed file.
_TAG_SUFFIX: Final = re.compile(rf"(-({'|'.join(ENCODINGS)})(-[0-9a-f]{{16}})?)?")

_CHARSET: Final = re.compile(r";\s*charset\s*=", re.IGNORECASE)
#: Browsers look for a charset declaration within this many bytes.
_DECLARED_WITHIN: Final = 1_024
_COMMENT: Final = re.compile(rb"<!--.*?-->", re.DOTALL)
_IN_HTML: Final = re.compile(rb"""<meta[\s/][^>]*?charset\s*=\s*["']?\s*([^\s"'/>;]+)""", re.IGNORECASE)
#: XML and CSS declare their charset at the very start.
_AT_START: Final = re.compile(rb"""(?:<\?xml\s[^>]*?encoding\s*=\s*|@charset\s)["']([^"']+)""")
_UTF8_LABELS: Final = (b"utf-8", b"utf8")

#: Name suffixes of cache control headers, which also match CDN-Cache-Control and similar headers.
CACHE_HEADERS: Final = ("cache-control", "surrogate-control", "edge-control", "expires")
#: With this header, a browser displays a document, but runs no scripts and gives it an origin of its own.
SANDBOX: Final = {"content-security-policy": "sandbox"}
#: Cross-origin scripts need these headers to read a page in ranges.
_EXPOSED: Final = ("access-control-expose-headers", "Accept-Ranges, Content-Length, Content-Range, ETag")
#: A 304 omits these headers, which describe the body that the client already has.
_NOT_IN_304: Final = frozenset({"content-type", "content-encoding", "content-language", "last-modified"})

#: The response headers that S3 clients can store with an object.
STORED_HEADERS: Final = (
    "cache-control", "content-disposition", "content-encoding", "content-language", "expires",
)  # fmt: skip


class Representation(Struct, frozen=True):
    """One representation of a page, such as its gzip-encoded form."""

    size: int
    """The body size in bytes, or -1 if the page is compressed only after its conditions are evaluated."""

    tag: str
    """The strong ETag, without quotes."""

    modified: float | None
    """The Last-Modified time. None in a deployed site, where a rollback could move the time backwards."""

    content_type: str
    """The Content-Type header value, including any charset."""

    encoding: str = ""
    """One of ENCODINGS, or "" for the unencoded page."""

    varies: bool = False
    """True if the page has any encoded representation, so that every response needs a Vary header."""


def representation_of(record: Record, encoding: str = "") -> Representation:
    """Return a page's representation in `encoding`, from its metadata alone. It has no charset yet."""
    kind, tag = page_type(record), record.digest.hex() + (f"-{encoding}" if encoding else "")
    varies = bool(encoding) or is_compressible(kind, record.size)
    return Representation(-1 if encoding else record.size, tag, record.modified, kind, encoding, varies)


def as_precompressed(rep: Representation, sibling: Record) -> Representation:
    """Return `rep` with the size, ETag and date for serving a precompressed file such as `app.js.gz`.

    The ETag and date depend on both files, so that caches notice when either one is replaced.
    """
    tag = f"{rep.tag}-{sibling.digest[:8].hex()}"
    return replace(rep, size=sibling.size, tag=tag, modified=max(rep.modified or 0, sibling.modified))


def as_restored(rep: Representation, restored_at: float) -> Representation:
    """Return `rep` for a version that became current again at a Unix time, or unchanged if that is 0.

    Its date must be later than any that was sent for the version that it replaced, even in the same second.
    """
    return replace(rep, modified=max(rep.modified or 0, restored_at // 1 + 1)) if restored_at else rep


def as_released(rep: Representation, own: Mapping[str, str], removed: Collection[str]) -> Representation:
    """Return `rep` for a file of a deployed site: no Last-Modified, and an ETag that also covers its headers.

    `own` and `removed` are the headers that the site adds and removes. A 304 cannot remove a cached header or
    update one that describes the body, so such changes must alter the ETag to force a full response.
    """
    values = [f"{name}:{own[name] if name in _NOT_IN_304 else ''}" for name in own if name != "cache-control"]
    checksum = crc32("\n".join(sorted([*values, *removed])).encode())
    return replace(rep, modified=None, tag=f"{rep.tag}-{checksum:08x}" if checksum else rep.tag)


def with_charset(content_type: str, is_utf8: bool) -> str:
    """Append `charset=utf-8` to a text content type if the page is UTF-8 and the type has no charset."""
    if is_utf8 and is_text(content_type) and not _CHARSET.search(content_type):
        return content_type.rstrip("; ") + "; charset=utf-8"
    return content_type


def is_utf8(head: bytes, whole: bool, content_type: str) -> bool:
    """Return True if a page can be served with `charset=utf-8`, judging by its first bytes, `head`.

    `whole` means that `head` is the entire page. Text that declares another charset returns False, because
    the header would override its declaration.
    """
    # Text contains NUL bytes only in UTF-16 and UTF-32.
    if not is_text(content_type) or b"\0" in head:
        return False
    try:
        codecs.getincrementaldecoder("utf-8")().decode(head, final=whole)
    except UnicodeDecodeError:
        return False
    if head.startswith(codecs.BOM_UTF8):
        return True
    start = head[:_DECLARED_WITHIN]
    declared = _AT_START.match(start)
    if declared is None and "html" in content_type.lower():
        declared = _IN_HTML.search(_COMMENT.sub(b"", start))
    return declared is None or declared[1].lower() in _UTF8_LABELS


class ConditionResult(Struct, frozen=True, gc=False):
    """The status (200, 206, 304, 412 or 416) and the byte range [start, end) to send for a request.

    The range is empty unless the status is 200 or 206. `end` is -1 if the size is not known yet.
    """

    status: int
    start: int
    end: int


_NOT_MODIFIED: Final = ConditionResult(304, 0, 0)
_FAILED: Final = ConditionResult(412, 0, 0)


def evaluate_conditions(rep: Representation, fields: KnownFields, method: str) -> ConditionResult:
    """Evaluate the preconditions and then the range of a GET or HEAD request (RFC 9110, 13.2.2)."""
    if fields.if_match is not None:
        if not _matches(rep.tag, fields.if_match, weakly=False):
            return _FAILED
    elif fields.if_unmodified_since and _is_modified_since(rep, fields.if_unmodified_since):
        return _FAILED
    if fields.if_none_match is not None:
        if _matches(rep.tag, fields.if_none_match, weakly=True):
            return _NOT_MODIFIED
    elif fields.if_modified_since and _is_modified_since(rep, fields.if_modified_since) is False:
        return _NOT_MODIFIED
    if fields.range is not None and method == "GET" and rep.size >= 0:
        if fields.if_range is None or _range_applies(rep, text_of(fields.if_range)):
            return _ranged(text_of(fields.range), rep.size) or ConditionResult(200, 0, rep.size)
    return ConditionResult(200, 0, rep.size)


def _is_modified_since(rep: Representation, value: bytes) -> bool | None:
    """Compare the modification time with an HTTP date. Return None if either is missing or invalid."""
    field = text_of(value)
    if rep.modified is not None and field == http_date(rep.modified):
        return False  # clients usually send back Last-Modified unchanged
    modified, since = _modified(rep), parse_http_date(field)
    if modified is None or since is None:
        return None
    # Ignore a date in the future. Otherwise, the client would get 304 even after the page has changed.
    return None if modified <= since and is_misdated(since.timestamp(), time()) else modified > since


def etag_matches_page(field: str, digest: str, *, weakly: bool) -> bool:
    """Return True if an If-Match or If-None-Match value matches any encoding of the page with this digest.

    `digest` is in hex. Writes use this check, because they change all representations at once.
    """
    tags = etags_of(field)
    listed = (tag for tag in tags.as_set(include_weak=weakly) if tag.startswith(digest))
    return tags.star_tag or any(_TAG_SUFFIX.fullmatch(tag, len(digest)) for tag in listed)


def may_be_old(fields: Mapping[str, str], digest: bytes) -> bool:
    """Return True if the request's headers allow serving a possibly outdated cached page with this digest.

    False for a browser reload, and if conditional headers show that the client may hold a newer version.
    """
    if "cache-control" in fields:
        return False
    if (listed := fields.get("if-none-match")) is not None:
        return etag_matches_page(listed, digest.hex(), weakly=True)
    return not any(field in fields for field in _VERSION_HEADERS)


def etags_of(field: str) -> ETags:
    """Parse If-Match or If-None-Match into ETags. A `*` anywhere in the list matches every ETag."""
    has_star = "*" in field and any(member.strip() == "*" for member in field.split(","))
    return ETags(star_tag=True) if has_star else parse_etags(field)


def _matches(tag: str, field: bytes, weakly: bool) -> bool:
    if field.decode("latin-1") == f'"{tag}"':
        return True  # browsers send back exactly the one ETag that they have, which needs no parsing
    tags = etags_of(text_of(field))
    return tags.contains_weak(tag) if weakly else tag in tags


def _range_applies(rep: Representation, text: str) -> bool:
    """Return True if If-Range matches the representation, by strong ETag comparison or exact date."""
    if text.startswith(('"', "W/")):
        return text == f'"{rep.tag}"'
    return rep.modified is not None and parse_http_date(text) == _modified(rep)


def _ranged(field: str, size: int) -> ConditionResult | None:
    """Evaluate a Range header. Return None to ignore it: another unit, bad syntax or multiple ranges."""
    match = _RANGE.fullmatch(field)
    if match is None:
        return None
    first, last = _number(match["first"]), _number(match["last"])
    if first is None:
        if last is None:
            return None
        if last == 0:
            return ConditionResult(416, 0, 0)
        # An empty page has no range that a 206 could describe.
        return ConditionResult(206, max(0, size - last), size) if size else None
    if last is not None and last < first:
        return None
    if first == size == 0:
        # "bytes=0-" of an empty page asks for the whole page, so it is not out of range.
        return None
    if first >= size:
        return ConditionResult(416, 0, 0)
    return ConditionResult(206, first, size if last is None else min(last + 1, size))


def _number(digits: str) -> int | None:
    """Parse a byte position, capped above the largest page size, since it may have thousands of digits."""
    digits = digits.lstrip("0") or digits[:1]
    return int(digits) if 0 < len(digits) < 20 else (10**20 if digits else None)


def _modified(rep: Representation) -> datetime | None:
    """Return the modification time in whole seconds, as Last-Modified reports it."""
    return None if rep.modified is None else datetime.fromtimestamp(rep.modified // 1, UTC)


def page_headers(
    rep: Representation,
    result: ConditionResult,
    own: Sequence[tuple[str, str]] = (),
    removed: Collection[str] = frozenset(),
    *,
    immutable: bool = False,
) -> Headers:
    """Return all headers for a page response. Set `immutable` if the content at this URL never changes.

    The site's custom headers `own` (in lower case) override the defaults, and `removed` names defaults to
    omit.
    """
    status, start, end = result.status, result.start, result.end
    vary = [("vary", "accept-encoding")] if rep.varies else []
    if status == 412:
        return [*TEXT_HEADERS, *vary]
    if status == 416:
        size = ("content-range", f"bytes */{rep.size}")
        return [*TEXT_HEADERS, size, ("accept-ranges", "bytes"), _EXPOSED, *vary]
    headers = [
        ("content-type", rep.content_type),
        ("cache-control", "max-age=31536000, immutable" if immutable else "no-cache"),
        ("etag", f'"{rep.tag}"'),
        *([] if rep.modified is None else [("last-modified", http_date(rep.modified))]),
        ANY_ORIGIN,
        _EXPOSED,
        NOSNIFF,
    ]
    if own or removed:
        replaced = {name for name, _ in own}.union(removed)
        headers = [each for each in headers if each[0] not in replaced]
        headers += own
    headers += vary
    if status == 304:
        return [each for each in headers if each[0] not in _NOT_IN_304]
    if rep.encoding:
        headers.append(("content-encoding", rep.encoding))
    else:
        # Ranges refer to the unencoded page, so an encoded response cannot be resumed.
        headers.append(("accept-ranges", "bytes"))
    if status == 206:
        headers.append(("content-range", content_range(result, rep.size)))
    if end >= 0:
        headers.append(("content-length", str(end - start)))
    return headers


def content_range(result: ConditionResult, size: int) -> str:
    """Return the Content-Range value of a 206 response for a representation of `size` bytes."""
    return f"bytes {result.start}-{result.end - 1}/{size}"


def fallback_headers(path_headers: Headers, target_headers: Headers, is_html: bool) -> Headers:
    """Return the `_headers` entries for a substitute page, such as 404.html or the target of a rewrite.

    These are the headers for the requested path, except those that allow caching or describe another body.
    """
    body_headers = ("content-encoding", *(("content-type", "content-disposition") if is_html else ()))
    values = {name: value for name, value in target_headers if name in ("content-encoding", "content-type")}
    for name, value in path_headers:
        if not name.endswith(CACHE_HEADERS):
            if name not in body_headers:
                values[name] = value
        elif "no-store" in value.lower():
            values[name] = value
    return list(values.items())


def private_headers(headers: Headers) -> Headers:
    """Return headers for a protected page: only the browser may cache it, and must revalidate each time.

    The site's cache headers are dropped, including those for CDNs. Only `no-store` is honoured.
    """
    kept = [(name, value) for name, value in headers if not name.endswith(CACHE_HEADERS)]
    may_store = not any(name == "cache-control" and "no-store" in value.lower() for name, value in headers)
    return [*kept, ("cache-control", "private, no-cache" if may_store else "no-store")]


def add_vary(field: str, headers: Headers) -> Headers:
    """Add `field` to Vary. All values are merged into one header, because some caches read only one."""
    fields = [value for name, value in headers if name == "vary"]
    return [*(each for each in headers if each[0] != "vary"), ("vary", ", ".join([*fields, field]))]


def http_date(seconds: float) -> str:
    """Format a Unix time as an HTTP date, such as `Sun, 06 Nov 1994 08:49:37 GMT`."""
    return _format_date(int(seconds // 1))


# The files of a site tend to have the same few dates.
@lru_cache(4_096)
def _format_date(seconds: int) -> str:
    return formatdate(seconds, usegmt=True)


def parse_http_date(field: str | None) -> datetime | None:
    """Parse an HTTP date as UTC. Return None if the header is absent or invalid."""
    if field is None:
        return None
    try:
        at = parse_date(field)
        return at.astimezone(UTC) if at is not None else None
    except OverflowError:
        # The day, year or time zone has too many digits.
        return None


def stored_headers(record: Record) -> dict[str, str]:
    """Return the valid STORED_HEADERS in a page's user metadata, which may contain anything."""
    pairs = record.extra.items()
    return {
        name: value for name, value in pairs if name in STORED_HEADERS and value and is_header(name, value)
    }
