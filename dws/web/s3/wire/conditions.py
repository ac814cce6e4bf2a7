"""Evaluation of preconditions and ranges against an object's ETag and modification time (RFC 9110)."""

import re
from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime
from typing import Final, NamedTuple

from dws.protocol.messages import ABSENT, Record
from dws.web.base.content.conditional import (
    ConditionResult,
    Representation,
    evaluate_conditions,
    parse_http_date,
)
from dws.web.s3.wire.errors import S3Error
from dws.web.s3.wire.metadata import etag_of
from dws.web.s3.wire.targets import parse_uint
from dws.web.server.request_fields import known_fields

READ_CONDITIONS: Final = ("if-match", "if-none-match", "if-modified-since", "if-unmodified-since", "if-range")
_READ_FIELDS: Final = frozenset({"range", *READ_CONDITIONS})
WRITE_CONDITIONS: Final = ("if-match", "if-none-match", "if-unmodified-since")
#: In the order of the fields of WriteCondition.
DELETE_CONDITIONS: Final = (*WRITE_CONDITIONS, "x-amz-if-match-size", "x-amz-if-match-last-modified-time")
SOURCE_CONDITIONS: Final = tuple(
    f"x-amz-copy-source-if-{name}" for name in ("none-match", "modified-since", "match", "unmodified-since")
)

#: S3 clients also send ETags without quotes. A quoted `*` was meant as the wildcard, but would match nothing.
_ETAG: Final = re.compile(r'(W/)?("[^"*]+"|[^\s"*]+)')


class WriteCondition(NamedTuple):
    """The precondition headers of an S3 write or delete, such as If-Match, unparsed. None if not sent."""

    if_match: str | None = None
    if_none_match: str | None = None
    if_unmodified_since: str | None = None
    size: str | None = None
    modified: str | None = None


UNCONDITIONAL: Final = WriteCondition()


def sent_condition(headers: Mapping[str, str]) -> WriteCondition:
    return WriteCondition(*map(headers.get, DELETE_CONDITIONS))


def evaluate_read(headers: Mapping[str, str], record: Record, restored_at: float = 0.0) -> ConditionResult:
    """Return the status (200, 206 or 304) and byte range for a read. Raises S3Error for 412 and 416.

    `restored_at` is the Unix time at which the version became current again, or 0.
    """
    if _READ_FIELDS.isdisjoint(headers):
        return ConditionResult(200, 0, record.size)
    since = parse_http_date(headers.get("if-modified-since")) if restored_at else None
    if since is not None and record.modified // 1 != since.timestamp() <= restored_at:
        # An S3 version keeps its date, and this client may hold the newer version that it has replaced.
        headers = {name: value for name, value in headers.items() if name != "if-modified-since"}
    result = _evaluate(record, headers)
    if result.status == 412:
        raise _failed()
    if result.status == 416:
        size = ("content-range", f"bytes */{record.size}")
        raise S3Error("InvalidRange", f"the range is outside the object's {record.size:,} bytes", (size,))
    return result


def check_source(headers: Mapping[str, str], record: Record) -> None:
    """Raise S3Error unless the source of a copy meets the x-amz-copy-source-if-* conditions."""
    none_match, modified, match, unmodified = map(headers.get, SOURCE_CONDITIONS)
    _check_syntax((match, none_match), (modified, unmodified))
    conditions = {name.removeprefix("x-amz-copy-source-"): headers.get(name) for name in SOURCE_CONDITIONS}
    if _evaluate(record, conditions).status != 200:
        raise _failed()


def version_to_replace(record: Record | None, condition: WriteCondition) -> int:
    """Raise S3Error unless the object meets a write's preconditions. Return the object's version (ABSENT if
    it does not exist), so that the write can be committed as a compare-and-swap."""
    if_match, if_none_match, since, size_text, modified_text = condition
    _check_syntax((if_match, if_none_match), (since,))
    size = None if size_text is None else parse_uint("the size condition", size_text)
    modified = None if modified_text is None else _seconds(modified_text)
    if record is None:
        if if_match is not None:
            raise S3Error("NoSuchKey", "the If-Match condition failed because the object does not exist")
        return ABSENT
    conditions = {"if-match": if_match, "if-none-match": if_none_match, "if-unmodified-since": since}
    if _evaluate(record, conditions).status != 200:
        raise _failed()
    if size not in (None, record.size) or modified not in (None, int(record.modified)):
        raise _failed()
    return record.version


def _check_syntax(etag_lists: tuple[str | None, ...], dates: tuple[str | None, ...]) -> None:
    """Raise S3Error for a malformed precondition header: ignoring it would make a write unconditional."""
    for text in etag_lists:
        if text is None or text == "*":
            continue
        if not all(_ETAG.fullmatch(tag.strip()) for tag in text.split(",")):
            raise S3Error("InvalidArgument", f"an ETag condition must be * or a list of ETags: {text[:80]!r}")
    for text in dates:
        if text is not None and parse_http_date(text) is None:
            raise _invalid_date(text)


def _seconds(text: str) -> int:
    """Parse an HTTP date, or an ISO 8601 time as in listings, into whole seconds since 1970."""
    at = parse_http_date(text)
    if at is None:
        with suppress(ValueError):
            at = datetime.fromisoformat(text.strip())
    if at is None or at.tzinfo is None:
        raise _invalid_date(text)
    return int(at.timestamp())


def _invalid_date(text: str) -> S3Error:
    return S3Error("InvalidArgument", f"a date condition must be an HTTP date: {text[:80]!r}")


def _evaluate(record: Record, conditions: Mapping[str, str | None]) -> ConditionResult:
    # In S3, a Range header also applies to HEAD requests.
    return evaluate_conditions(
        Representation(record.size, etag_of(record), record.modified, ""), known_fields(conditions), "GET"
    )


def _failed() -> S3Error:
    return S3Error("PreconditionFailed", "at least one precondition of the request was not met")
