"""Conditions and ranges of a request, held against an object's ETag and time as RFC 9110 says."""

from collections.abc import Mapping

from dws.http.serving import Asked, Shown, Verdict, judge
from dws.messages import ABSENT, Record
from dws.s3.errors import S3Error
from dws.s3.metadata import etag_of


def judge_read(headers: Mapping[str, str], record: Record) -> Verdict:
    """200, 206 or 304. Raises S3Error in place of the others."""
    get = headers.get
    asked = Asked(
        get("range"), get("if-none-match"), get("if-modified-since"), get("if-match"),
        get("if-unmodified-since"), get("if-range"),
    )  # fmt: skip
    if not any(asked):
        return Verdict(200, 0, record.size)
    verdict = _judge(record, asked)
    if verdict.status == 412:
        raise _failed()
    if verdict.status == 416:
        size = ("content-range", f"bytes */{record.size}")
        raise S3Error("InvalidRange", f"the object has {record.size:,} bytes, none in that range", (size,))
    return verdict


def check_source(headers: Mapping[str, str], record: Record) -> None:
    """Of a copy."""
    names = ("none-match", "modified-since", "match", "unmodified-since")
    none_match, modified, match, unmodified = (headers.get(f"x-amz-copy-source-if-{each}") for each in names)
    if _judge(record, Asked(None, none_match, modified, match, unmodified)).status != 200:
        raise _failed()


def version_to_replace(record: Record | None, if_match: str | None, if_none_match: str | None) -> int:
    """The condition of a write, for the balancer: that what was judged here is still so when it decides."""
    if record is None:
        if if_match is not None:
            raise S3Error("NoSuchKey", "there is no object that If-Match could match")
        return ABSENT
    if _judge(record, Asked(if_match=if_match, if_none_match=if_none_match)).status != 200:
        raise _failed()
    return record.version


def _judge(record: Record, asked: Asked) -> Verdict:
    # In S3 a range counts for HEAD, too.
    return judge(Shown(record.size, etag_of(record), record.modified, ""), asked, "GET")


def _failed() -> S3Error:
    return S3Error("PreconditionFailed", "the object is not as the request's conditions want it")
