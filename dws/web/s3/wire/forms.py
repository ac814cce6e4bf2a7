"""Browser uploads: a streaming reader of the multipart/form-data body, and the check of its policy.

The fields come first and are collected within limits. The file follows, and passes through in constant
memory. As in S3, fields after the file are ignored.
"""

import re
from base64 import b64decode
from collections.abc import Awaitable, Callable, Iterator, Mapping
from datetime import datetime
from enum import Enum, auto
from typing import Final

from multipart import MultipartError, MultipartSegment, PushMultipartParser, parse_options_header

from dws.protocol.extras import TAGS
from dws.protocol.limits import KIB, PAGE_MAX_BYTES
from dws.web.s3.wire import metadata
from dws.web.s3.wire.errors import S3Error
from dws.web.s3.wire.json_documents import parse_object
from dws.web.s3.wire.targets import MOVABLE_HEADERS, Target, header_value
from dws.web.server.exchange import Exchange
from dws.web.server.request_fields import HeaderFields

#: The limits for everything in a form except the content of its file.
FIELDS_MAX: Final = 100
OVERHEAD_MAX_BYTES: Final = 64 * KIB
#: The parser gets the body in pieces of this size, so that it stops soon after a limit is exceeded.
_PIECE_BYTES: Final = 16 * KIB
_FILENAME: Final = "${filename}"

_INVALID: Final = "InvalidPolicyDocument"
#: The fields that need no condition in the policy, besides those that start with `x-ignore-`.
_EXEMPT: Final = frozenset({"policy", "x-amz-signature", "signature", "awsaccesskeyid"})


class _State(Enum):
    FIELDS = auto()
    FILE = auto()
    AFTER_FILE = auto()


def form_of(exchange: Exchange, target: Target) -> "Form | None":
    """Return a reader for the request's form, or None if the request is no form upload. Raises S3Error."""
    if exchange.method != "POST" or target.key or not target.bucket or "delete" in target.query:
        return None
    kind, options = parse_options_header(exchange.headers.get("content-type", ""))
    return Form(options.get("boundary", ""), exchange.headers) if kind == "multipart/form-data" else None


class Form:
    """One upload form. Call `read_fields`, and then use it as the decoder of the body. Raises S3Error.

    Attributes:
        fields: The fields before the file, by lower-case name, with `${filename}` replaced.
        size_range: The smallest and the largest allowed size of the file.
    """

    def __init__(self, boundary: str, request_headers: Mapping[str, str]) -> None:
        try:
            self._parser = PushMultipartParser(boundary)
        except MultipartError as error:
            raise _malformed(str(error)) from None
        self.fields: dict[str, str] = {}
        self.size_range = (0, PAGE_MAX_BYTES)
        self._request_headers = request_headers
        self._state = _State.FIELDS
        self._values: dict[str, bytearray] = {}
        self._value = bytearray()
        self._field_count = 0
        self._received_bytes = 0
        self._file_bytes = 0
        self._file_parts: list[bytes] = []

    async def read_fields(self, read: Callable[[], Awaitable[bytes]]) -> None:
        """Read the body up to the start of the file. `read` returns its next bytes, or b"" at its end."""
        while self._state is _State.FIELDS:
            if not (data := await read()):
                self._check_complete()
                raise S3Error("IncorrectNumberOfFilesInPostRequest", "the form has no field named 'file'")
            self._parse(data)
        if not self.fields.get("key"):
            raise S3Error("InvalidArgument", "the form needs a field named 'key' before its file")

    def headers(self) -> HeaderFields:
        """Return the headers of the equivalent PutObject request."""
        # The request's own headers are not signed. Only its preconditions count, as they allow nothing more.
        headers = HeaderFields(
            {it: value for it, value in self._request_headers.items() if it.startswith("if-")}
        )
        named = {name: value for name, value in self.fields.items() if name.startswith(MOVABLE_HEADERS)}
        if "acl" in self.fields:
            named["x-amz-acl"] = self.fields["acl"]
        if "tagging" in self.fields:
            named[TAGS] = metadata.encoded_tags(
                metadata.parse_tagging(self.fields["tagging"].encode(), metadata.OBJECT_TAGS_MAX)
            )
        # S3's default. The type in the file's own part is not used, because no policy can restrict it.
        named["content-type"] = named.get("content-type") or "binary/octet-stream"
        headers.update({name: header_value(name, value) for name, value in named.items()})
        return headers

    def feed(self, data: bytes) -> bytes:
        """Parse more of the body, and return the bytes of the file that have not been returned yet."""
        self._parse(data)
        if self._file_bytes > (limit := self.size_range[1]):
            raise S3Error(
                "EntityTooLarge", f"the file is larger than the form allows (limit: {limit:,} bytes)"
            )
        parts, self._file_parts = self._file_parts, []
        return b"".join(parts)

    def end(self) -> dict[str, str]:
        """Check that the form is complete and its file is large enough. A form has no trailer fields."""
        self._check_complete()
        if self._file_bytes < (least := self.size_range[0]):
            text = f"the file has {self._file_bytes:,} bytes, but the form requires at least {least:,}"
            raise S3Error("EntityTooSmall", text)
        return {}

    def _parse(self, data: bytes) -> None:
        for start in range(0, len(data), _PIECE_BYTES):
            piece = data[start : start + _PIECE_BYTES]
            self._received_bytes += len(piece)
            try:
                for event in self._parser.parse(piece):
                    self._take(event)
            except MultipartError as error:
                raise _malformed(str(error)) from None
            if self._received_bytes - self._file_bytes > OVERHEAD_MAX_BYTES:
                raise _too_much()

    def _take(self, event: MultipartSegment | bytes | bytearray | None) -> None:
        if isinstance(event, MultipartSegment):
            self._start_part((event.name or "").lower(), event.filename or "")
        elif event is None:
            self._state = _State.AFTER_FILE if self._state is _State.FILE else self._state
        elif self._state is _State.FILE:
            self._file_bytes += len(event)
            self._file_parts.append(bytes(event))
        elif self._state is _State.FIELDS:
            self._value += event

    def _start_part(self, name: str, filename: str) -> None:
        self._field_count += 1
        if self._field_count > FIELDS_MAX:
            raise _too_much()
        if self._state is not _State.FIELDS:
            if name == "file":
                raise S3Error("IncorrectNumberOfFilesInPostRequest", "the form has more than one file")
        elif name == "file":
            self._state = _State.FILE
            self._decode_fields(re.split(r"[/\\]", filename)[-1])
        elif name in self._values:
            raise S3Error("InvalidArgument", f"the form has more than one field named {name[:80]!r}")
        else:
            self._value = self._values[name] = bytearray()

    def _decode_fields(self, filename: str) -> None:
        if (
            len(filename) * sum(it.count(_FILENAME.encode()) for it in self._values.values())
            > OVERHEAD_MAX_BYTES
        ):
            raise _too_much()
        for name, value in self._values.items():
            if not filename and name == "key" and _FILENAME.encode() in value:
                raise S3Error(
                    "InvalidArgument", f"the key contains {_FILENAME}, but the form's file has no name"
                )
            try:
                self.fields[name] = value.decode().replace(_FILENAME, filename)
            except UnicodeDecodeError:
                raise _malformed(f"the field {name[:80]!r} is not UTF-8") from None

    def _check_complete(self) -> None:
        try:
            self._parser.close()
        except MultipartError:
            raise _malformed("it ends without the final boundary") from None


def _malformed(why: str) -> S3Error:
    return S3Error("MalformedPOSTRequest", f"the body is not a valid multipart/form-data form: {why}")


def _too_much() -> S3Error:
    limits = f"{FIELDS_MAX} fields and {OVERHEAD_MAX_BYTES:,} bytes"
    return S3Error("MaxPostPreDataLengthExceededError", f"apart from its file, a form may have {limits}")


def check_policy(fields: Mapping[str, str], bucket: str, now: float) -> tuple[int, int]:
    """Raise S3Error unless a form's policy is in force, covers all fields, and has all its conditions met.

    Return the smallest and the largest allowed size of the file.
    """
    conditions = _conditions_of(fields["policy"], now)
    if fields.get("bucket", bucket) != bucket:
        raise _denied("the field 'bucket' differs from the bucket in the URL")
    values, covered = {**fields, "bucket": bucket}, set(_EXEMPT)
    least, most = 0, PAGE_MAX_BYTES
    for condition in conditions:
        match condition:
            case [str(operator), low, high] if operator.lower() == "content-length-range":
                least, most = max(least, _size(low)), min(most, _size(high))
            case [str(operator), str(field), str(wanted)] if field.startswith("$"):
                covered.add(name := field[1:].lower())
                if not _is_met(operator.lower(), name, values.get(name, ""), wanted):
                    raise _denied(
                        f"Policy Condition failed: [{operator!r}, {field[:80]!r}, {wanted[:200]!r}]"
                    )
            case _:
                forms = (
                    '{"FIELD": "TEXT"}, [OPERATOR, "$FIELD", "TEXT"] or ["content-length-range", MIN, MAX]'
                )
                raise S3Error(_INVALID, f"each condition of the policy must be {forms}")
    if extra := [name for name in values if name not in covered and not name.startswith("x-ignore-")]:
        raise _denied(f"Extra input fields: {', '.join(extra)[:200]}. Every field needs a condition")
    return least, most


def _conditions_of(policy: str, now: float) -> Iterator[object]:
    """Return the conditions of an unexpired policy. Those in the short form are converted to `eq` lists."""
    try:
        data = b64decode("".join(policy.split()), validate=True)
    except ValueError:
        raise S3Error(_INVALID, "the policy is not valid Base64") from None
    document = parse_object(data, _INVALID)
    expiration, conditions = document.get("expiration"), document.get("conditions")
    if not (isinstance(expiration, str) and isinstance(conditions, list) and len(document) == 2):
        raise S3Error(
            _INVALID, "the policy must have an 'expiration', a list of 'conditions', and nothing else"
        )
    if now >= _seconds(expiration):
        raise _denied(f"Policy expired at {expiration}")
    return (each for condition in conditions for each in _long_forms(condition))


def _long_forms(condition: object) -> list[object]:
    if isinstance(condition, dict) and condition:
        return [["eq", f"${name}", value] for name, value in condition.items()]
    return [condition]


def _is_met(operator: str, name: str, value: str, wanted: str) -> bool:
    if operator == "eq":
        return value == wanted
    if operator != "starts-with":
        raise S3Error(_INVALID, f"unknown operator {operator[:40]!r} in the policy: use eq or starts-with")
    # A browser uses the last type of a list such as `image/png, text/html`, so each one must match.
    items = [each.strip() for each in value.split(",")] if name == "content-type" else [value]
    return all(item.startswith(wanted) for item in items)


def _size(value: object) -> int:
    text = str(value) if type(value) in (int, str) else ""
    if not (text.isascii() and text.isdigit() and len(text) < 20):
        raise S3Error(_INVALID, "content-length-range needs two whole numbers of bytes")
    return int(text)


def _seconds(expiration: str) -> float:
    try:
        at = datetime.fromisoformat(expiration)
    except ValueError:
        at = None
    if at is None or at.tzinfo is None:
        raise S3Error(_INVALID, "the policy's expiration must be a time such as 2030-01-31T12:00:00Z")
    return at.timestamp()


def _denied(why: str) -> S3Error:
    return S3Error("AccessDenied", f"Invalid according to Policy: {why}")
