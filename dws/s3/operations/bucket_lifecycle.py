"""Get, Put and DeleteBucketLifecycleConfiguration. A rule that dws would not apply in full is refused."""

from typing import Final
from xml.etree.ElementTree import Element

from dws.protocol.limits import TIME_MAX
from dws.s3.context.request import S3Request
from dws.s3.context.responses import respond_xml
from dws.s3.context.storage import Storage
from dws.s3.operations.bucket_settings import change_settings, read_settings
from dws.s3.wire.errors import S3Error
from dws.s3.wire.periods import DAY_S, days_in, format_time, parse_days, parse_time
from dws.s3.wire.xml import children, choice, element, fields, malformed, parse_document, required
from dws.tenancy.bucket_history import HistoryChange
from dws.tenancy.records import LifecycleRule

_DOCUMENT: Final = "LifecycleConfiguration"
_NONCURRENT: Final = "NoncurrentVersionExpiration"
_ABORT: Final = "AbortIncompleteMultipartUpload"
_MARKERS: Final = "ExpiredObjectDeleteMarker"
_BOOLEANS: Final = {"true": True, "false": False}
#: S3's default for a setting that concerns only transitions. Terraform waits until it reads the value back.
_MINIMUM_SIZE: Final = ("x-amz-transition-default-minimum-object-size", "all_storage_classes_128K")


async def get_lifecycle(storage: Storage, request: S3Request) -> None:
    rules = (await read_settings(storage, request)).lifecycle
    if not rules:
        raise S3Error("NoSuchLifecycleConfiguration", f"the bucket {request.bucket!r} has no lifecycle rules")
    respond_xml(request, _DOCUMENT, *map(rule_xml, rules), headers=[_MINIMUM_SIZE])


async def put_lifecycle(storage: Storage, request: S3Request) -> None:
    header, default = _MINIMUM_SIZE
    if request.headers.get(header, default) != default:
        raise S3Error("NotImplemented", f"{header} is not supported, because dws has no storage classes")
    await _replace_rules(storage, request, parse_rules(await request.body.whole()))
    request.respond(200, [_MINIMUM_SIZE])


async def delete_lifecycle(storage: Storage, request: S3Request) -> None:
    await _replace_rules(storage, request, ())
    request.respond(204)


async def _replace_rules(storage: Storage, request: S3Request, rules: tuple[LifecycleRule, ...]) -> None:
    await change_settings(
        storage, request, lambda it: None if it.lifecycle == rules else HistoryChange(lifecycle=rules)
    )


def parse_rules(body: bytes) -> tuple[LifecycleRule, ...]:
    """Parse a LifecycleConfiguration document. Raises S3Error."""
    document = parse_document(body, _DOCUMENT, "BucketLifecycleConfiguration")
    if {each.tag for each in document} != {"Rule"}:
        raise malformed("must have at least one Rule, and no other elements")
    return tuple(map(_parse_rule, document))


def _parse_rule(rule: Element) -> LifecycleRule:
    found = children(rule, "ID", "Status", "Prefix", "Filter", "Expiration", _NONCURRENT, _ABORT)
    if "Prefix" in found and "Filter" in found:
        raise malformed("has a Rule with both Prefix and Filter")
    expiration = children(found.get("Expiration", Element("")), "Days", "Date", _MARKERS)
    return LifecycleRule(
        id=rule.findtext("ID", ""),
        prefix=_parse_filter(found["Filter"]) if "Filter" in found else _prefix_in(rule),
        is_enabled=choice(required(rule, "Status"), {"Enabled": True, "Disabled": False}),
        expire_s=parse_days(expiration["Days"]) if "Days" in expiration else 0,
        expire_at=_parse_date(expiration["Date"]) if "Date" in expiration else 0,
        expire_markers=_MARKERS in expiration and choice(expiration[_MARKERS], _BOOLEANS),
        noncurrent_s=_parse_age(found.get(_NONCURRENT), "NoncurrentDays"),
        abort_s=_parse_age(found.get(_ABORT), "DaysAfterInitiation"),
    )


def _parse_filter(node: Element) -> str:
    found = children(node, "Prefix", "And")
    if len(found) > 1:
        raise malformed("has a Filter with both Prefix and And")
    if "And" in found:
        children(found["And"], "Prefix")
    return _prefix_in(found.get("And", node))


def _prefix_in(node: Element) -> str:
    # A prefix that was misread as empty would make the rule expire the whole bucket.
    for prefix in node.findall("Prefix"):
        children(prefix)
    return node.findtext("Prefix", "")


def _parse_age(action: Element | None, name: str) -> int:
    if action is None:
        return 0
    children(action, name)
    return parse_days(required(action, name))


def _parse_date(date: Element) -> int:
    at = parse_time("Date", date.text or "")
    if at % DAY_S:
        raise S3Error("InvalidArgument", f"Date must be at midnight UTC, got {format_time(at)}")
    return int(at)


def rule_xml(rule: LifecycleRule) -> str:
    """Return a Rule element. Times that are not whole days are rounded up."""
    date = min(days_in(rule.expire_at), TIME_MAX // DAY_S) * DAY_S
    actions = {
        "Expiration": fields(
            Days=days_in(rule.expire_s) or None,
            Date=format_time(date) if date else None,
            ExpiredObjectDeleteMarker=rule.expire_markers or None,
        ),
        _NONCURRENT: fields(NoncurrentDays=days_in(rule.noncurrent_s) or None),
        _ABORT: fields(DaysAfterInitiation=days_in(rule.abort_s) or None),
    }
    return element(
        "Rule",
        fields(ID=rule.id or None, Status="Enabled" if rule.is_enabled else "Disabled"),
        element("Filter", fields(Prefix=rule.prefix)),
        *(element(name, content) for name, content in actions.items() if content),
    )
