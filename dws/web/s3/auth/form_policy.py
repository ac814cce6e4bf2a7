"""Checks an upload form against its policy document, which is the part of the form that is signed."""

from base64 import b64decode
from collections.abc import Iterator, Mapping
from datetime import datetime
from typing import Final

from dws.protocol.limits import PAGE_MAX_BYTES
from dws.web.s3.wire.errors import S3Error
from dws.web.s3.wire.json_documents import parse_object

_INVALID: Final = "InvalidPolicyDocument"
#: The fields that need no condition in the policy, besides those that start with `x-ignore-`.
_EXEMPT: Final = frozenset({"policy", "x-amz-signature", "signature", "awsaccesskeyid"})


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
