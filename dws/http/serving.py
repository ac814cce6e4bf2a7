"""What is sent of a page: its representations, their headers, conditions and ranges (RFC 9110).

What lives here: pure functions from a page's record and a request's fields to a status and headers. What must
not: sockets, stores, clocks, and which representation is chosen for a request.
"""

import codecs
import re
import time
from collections.abc import Collection, Mapping, Sequence
from datetime import UTC, datetime
from functools import lru_cache
from typing import Final, NamedTuple
from zlib import crc32

from msgspec import Struct
from msgspec.structs import replace
from werkzeug.datastructures import ETags
from werkzeug.http import parse_date, parse_etags

from dws.http.encodings import ENCODINGS, is_compressible
from dws.messages import Record
from dws.names import is_content_type
from dws.nodes.content_types import UNKNOWN_TYPE, content_type, is_text

Headers = list[tuple[str, str]]

#: Header fields whose absence means: the whole page, unconditionally.
CONDITIONS: Final = frozenset(
    {"range", "if-none-match", "if-modified-since", "if-match", "if-unmodified-since"}
)

#: Fields of a client that has a version of the page already, besides If-None-Match.
_OF_A_VERSION: Final = ("if-modified-since", "if-match", "if-unmodified-since", "if-range")

# RFC 3986's pchar, and "/": what a path may hold as it is.
_PATH_SAFE: Final = "/-._~!$&'()*+,;=:@"
_RANGE: Final = re.compile(r"[ \t]*bytes[ \t]*=[ \t]*(?P<first>[0-9]*)-(?P<last>[0-9]*)[ \t]*", re.IGNORECASE)
_DAYS: Final = ("Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun")
_MONTHS: Final = ("Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec")

#: What may follow the digest in an ETag: an encoding, and then the digest of a precompressed file.
_TAG_SUFFIX: Final = re.compile(rf"(-({'|'.join(ENCODINGS)})(-[0-9a-f]{{16}})?)?")

_CHARSET: Final = re.compile(r";\s*charset\s*=", re.IGNORECASE)
#: Where browsers look for what a page says of its charset.
_DECLARED_WITHIN: Final = 1_024
_COMMENT: Final = re.compile(rb"<!--.*?-->", re.DOTALL)
_IN_HTML: Final = re.compile(rb"""<meta[\s/][^>]*?charset\s*=\s*["']?\s*([^\s"'/>;]+)""", re.IGNORECASE)
#: XML and style sheets say it in their first line.
_AT_START: Final = re.compile(rb"""(?:<\?xml\s[^>]*?encoding\s*=\s*|@charset\s)["']([^"']+)""")
_UTF8_LABELS: Final = (b"utf-8", b"utf8")

#: Ends of header names: also CDN-Cache-Control and its like.
_ABOUT_CACHES: Final = ("cache-control", "surrogate-control", "expires")
#: What scripts of other origins need to read a page in parts.
_EXPOSED: Final = ("access-control-expose-headers", "Accept-Ranges, Content-Length, Content-Range, ETag")
#: A 304 leaves these out: they are about the bytes, and came with them.
_NOT_IN_304: Final = frozenset({"content-type", "content-encoding", "content-language", "last-modified"})


# -- representations -------------------------------------------------------------------


class Shown(Struct, frozen=True):
    """One representation of a page: what a client may get of it."""

    size: int
    """-1: not known yet, for a page that is compressed once its conditions are judged."""

    tag: str
    """Of the ETag, a strong one, without its quotes."""

    modified: float | None
    """None for a file of a release: after a rollback the older file is the newer answer."""

    content_type: str
    """As it is sent, with its charset."""

    encoding: str = ""
    """One of ENCODINGS; empty: the page as it is."""

    varies: bool = False
    """Whether the page has encoded representations at all: then each answer says so."""


def page_type(record: Record) -> str:
    """What the put said, or the name where it said nothing."""
    kind = record.content_type
    # A record's own word for it comes from afar: what could break a header out of its line is not told.
    if not kind or kind == UNKNOWN_TYPE or not is_content_type(kind):
        return content_type(record.name)
    return kind


def shown_of(record: Record, is_utf8: bool, encoding: str = "", size: int | None = None) -> Shown:
    """size: of the encoded bytes, if they are known."""
    kind, tag = page_type(record), record.digest.hex() + (f"-{encoding}" if encoding else "")
    if size is None:
        size = -1 if encoding else record.size
    varies = bool(encoding) or is_compressible(kind, record.size)
    return Shown(size, tag, record.modified, shown_type(kind, is_utf8), encoding, varies)


def as_precompressed(shown: Shown, sibling: Record) -> Shown:
    """Return the representation that a file such as `app.js.gz` provides.

    Its validators also depend on that file. Otherwise caches would keep its old bytes after it is replaced.
    """
    tag = f"{shown.tag}-{sibling.digest[:8].hex()}"
    return replace(shown, size=sibling.size, tag=tag, modified=max(shown.modified or 0, sibling.modified))


def as_released(shown: Shown, own: Mapping[str, str], removed: Collection[str]) -> Shown:
    """Without a date, and with a tag that covers what a 304 cannot change in a cache: which headers there
    are, and those about the bytes. own, removed: as for `answer_headers`."""
    said = [f"{name}:{own[name] if name in _NOT_IN_304 else ''}" for name in own if name != "cache-control"]
    mark = crc32("\n".join(sorted([*said, *removed])).encode())
    return replace(shown, modified=None, tag=f"{shown.tag}-{mark:08x}" if mark else shown.tag)


def shown_type(content_type: str, is_utf8: bool) -> str:
    """With the charset, where that is known and was not said."""
    if is_utf8 and is_text(content_type) and not _CHARSET.search(content_type):
        return content_type.rstrip("; ") + "; charset=utf-8"
    return content_type


def is_utf8(head: bytes, whole: bool, content_type: str) -> bool:
    """Whether a page that begins with these bytes may be called UTF-8.

    whole: whether this is all of it; the more there is, the surer the answer. False for text that says it is
    in another charset: browsers would believe the header, and read such pages rightly without one.
    """
    # No text holds a NUL, but for UTF-16 and UTF-32.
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


# -- conditions and ranges ---------------------------------------------------------------


class Asked(NamedTuple):
    """A request's fields that make its answer depend on more than the page; None where absent."""

    range: str | None = None
    if_none_match: str | None = None
    if_modified_since: str | None = None
    if_match: str | None = None
    if_unmodified_since: str | None = None
    if_range: str | None = None


class Verdict(NamedTuple):
    """status: 200, 206, 304, 412 or 416. The bytes to send are start … end-1; none unless 200 or 206.

    end is -1 where the size is not known yet.
    """

    status: int
    start: int
    end: int


def judge(shown: Shown, asked: Asked, method: str) -> Verdict:
    """RFC 9110, 13.2.2: the preconditions in their order, and then the range. `method` is GET or HEAD.

    shown: the representation that the request gets if nothing stands against it.
    """
    failed = _precondition(shown, asked)
    if failed:
        return Verdict(failed, 0, 0)
    whole = Verdict(200, 0, shown.size)
    if asked.range is None or method != "GET" or shown.size < 0:
        return whole
    if asked.if_range is not None and not _range_applies(shown, asked.if_range):
        return whole
    return _ranged(asked.range, shown.size) or whole


def _precondition(shown: Shown, asked: Asked) -> int:
    """412 or 304, or 0 if the request is to be carried out."""
    modified = _modified(shown)
    if asked.if_match is not None:
        if not _matches(shown.tag, asked.if_match, weakly=False):
            return 412
    elif modified and (since := parse_http_date(asked.if_unmodified_since)) and modified > since:
        return 412
    if asked.if_none_match is not None:
        if _matches(shown.tag, asked.if_none_match, weakly=True):
            return 304
    elif modified and (since := parse_http_date(asked.if_modified_since)) and modified <= since:
        return 304
    return 0


def lists_page(field: str, digest: str, *, weakly: bool) -> bool:
    """Whether If-Match or If-None-Match lists the page with this digest (in hex), in whatever encoding the
    client got it: for writes, which change all its representations at once."""
    tags = etags_of(field)
    listed = (tag for tag in tags.as_set(include_weak=weakly) if tag.startswith(digest))
    return tags.star_tag or any(_TAG_SUFFIX.fullmatch(tag, len(digest)) for tag in listed)


def may_be_old(fields: Mapping[str, str], digest: bytes) -> bool:
    """Whether a page as it was a moment ago, with this digest, will do for a request. Not for a reload,
    and not for a client that has another version, since that may be the newer one."""
    if "cache-control" in fields:
        return False
    if (listed := fields.get("if-none-match")) is not None:
        return lists_page(listed, digest.hex(), weakly=True)
    return not any(field in fields for field in _OF_A_VERSION)


def etags_of(field: str) -> ETags:
    """Parse If-Match or If-None-Match. A `*` also counts inside a list, which repeated lines can produce."""
    has_star = "*" in field and any(member.strip() == "*" for member in field.split(","))
    return ETags(star_tag=True) if has_star else parse_etags(field)


def _matches(tag: str, field: str, weakly: bool) -> bool:
    tags = etags_of(field)
    return tags.contains_weak(tag) if weakly else tag in tags


def _range_applies(shown: Shown, field: str) -> bool:
    """If-Range: whether the client's part is of this very page (strong comparison, or the exact date)."""
    text = field.strip()
    if text.startswith(('"', "W/")):
        return text == f'"{shown.tag}"'
    return shown.modified is not None and parse_http_date(text) == _modified(shown)


def _ranged(field: str, size: int) -> Verdict | None:
    """None: the field is to be ignored: another unit, malformed, or several ranges at once."""
    match = _RANGE.fullmatch(field)
    if match is None:
        return None
    first, last = _number(match["first"]), _number(match["last"])
    if first is None:
        if last is None:
            return None
        if last == 0:
            return Verdict(416, 0, 0)
        # A page of no bytes has no part that a 206 could name.
        return Verdict(206, max(0, size - last), size) if size else None
    if last is not None and last < first:
        return None
    if first == size == 0:
        # "All from the start" of an empty page is all there is, and no overshoot.
        return None
    if first >= size:
        return Verdict(416, 0, 0)
    return Verdict(206, first, size if last is None else min(last + 1, size))


def _number(digits: str) -> int | None:
    """Any number past the largest page stands for all of them: a field may be thousands of digits long."""
    digits = digits.lstrip("0") or digits[:1]
    return int(digits) if 0 < len(digits) < 20 else (10**20 if digits else None)


def _modified(shown: Shown) -> datetime | None:
    """As Last-Modified tells it: whole seconds."""
    return None if shown.modified is None else datetime.fromtimestamp(shown.modified // 1, UTC)


# -- headers ---------------------------------------------------------------------------


def answer_headers(
    shown: Shown,
    verdict: Verdict,
    own: Sequence[tuple[str, str]] = (),
    removed: Collection[str] = frozenset(),
    *,
    immutable: bool = False,
) -> Headers:
    """All headers of an answer with this verdict.

    own: what the site says for this path, with names in lower case; it goes before what is said by default.
    removed: names of defaults that it takes away. immutable: another page will never be at this address.
    """
    status, start, end = verdict
    vary = [("vary", "accept-encoding")] if shown.varies else []
    if status == 412:
        return plain_headers(*vary)
    if status == 416:
        size = ("content-range", f"bytes */{shown.size}")
        return plain_headers(size, ("accept-ranges", "bytes"), _EXPOSED, *vary)
    headers = [
        ("content-type", shown.content_type),
        ("cache-control", "max-age=31536000, immutable" if immutable else "no-cache"),
        ("etag", f'"{shown.tag}"'),
        *([] if shown.modified is None else [("last-modified", http_date(shown.modified))]),
        ("access-control-allow-origin", "*"),
        _EXPOSED,
        ("x-content-type-options", "nosniff"),
    ]
    if own or removed:
        replaced = {name for name, _ in own}.union(removed)
        headers = [each for each in headers if each[0] not in replaced]
        headers += own
    headers += vary
    if status == 304:
        return [each for each in headers if each[0] not in _NOT_IN_304]
    if shown.encoding:
        headers.append(("content-encoding", shown.encoding))
    else:
        # Parts are of the page as it is: of one that came encoded there is no rest to ask for.
        headers.append(("accept-ranges", "bytes"))
    if status == 206:
        headers.append(("content-range", f"bytes {start}-{end - 1}/{shown.size}"))
    if end >= 0:
        headers.append(("content-length", str(end - start)))
    return headers


def stand_in_headers(of_path: Headers, of_page: Headers, is_html: bool) -> Headers:
    """What a site says of a page that is sent instead of another: what it says for the path that was asked
    for, but for leave to keep it, and for what describes bytes that are not there."""
    of_bytes = ("content-encoding", *(("content-type", "content-disposition") if is_html else ()))
    said = {name: value for name, value in of_page if name in ("content-encoding", "content-type")}
    for name, value in of_path:
        if not name.endswith(_ABOUT_CACHES):
            if name not in of_bytes:
                said[name] = value
        elif "no-store" in value.lower():
            said[name] = value
    return list(said.items())


def private_headers(headers: Headers) -> Headers:
    """Of a page that not everybody may read: only the browser that got it may keep it, and asks each time.
    Whatever the site says of caches; those on the way have headers of their own for it."""
    kept = [(name, value) for name, value in headers if not name.endswith(_ABOUT_CACHES)]
    is_kept = not any(name == "cache-control" and "no-store" in value.lower() for name, value in headers)
    return [*kept, ("cache-control", "private, no-cache" if is_kept else "no-store")]


def varying_by(field: str, headers: Headers) -> Headers:
    """In one Vary, since some caches read only one."""
    fields = [value for name, value in headers if name == "vary"]
    return [*(each for each in headers if each[0] != "vary"), ("vary", ", ".join([*fields, field]))]


def plain_headers(*more: tuple[str, str]) -> Headers:
    """Of an answer that is no page: a redirect, an error, a figure."""
    return [
        ("content-type", "text/plain; charset=utf-8"),
        ("cache-control", "no-store"),
        ("access-control-allow-origin", "*"),
        ("x-content-type-options", "nosniff"),
        *more,
    ]


@lru_cache(4_096)
def http_date(seconds: float) -> str:
    """An IMF-fixdate, such as `Sun, 06 Nov 1994 08:49:37 GMT`."""
    at = time.gmtime(int(seconds // 1))
    return (
        f"{_DAYS[at.tm_wday]}, {at.tm_mday:02} {_MONTHS[at.tm_mon - 1]} {at.tm_year:04}"
        f" {at.tm_hour:02}:{at.tm_min:02}:{at.tm_sec:02} GMT"
    )


def parse_http_date(field: str | None) -> datetime | None:
    """The date, in UTC, that a header field tells; None if it is absent or no date, and so to be ignored."""
    if field is None:
        return None
    try:
        at = parse_date(field)
        return at.astimezone(UTC) if at is not None else None
    except OverflowError:
        # A day, year or zone of many digits.
        return None
