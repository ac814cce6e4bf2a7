"""GetObjectLockConfiguration and PutObjectLockConfiguration."""

from math import ceil
from typing import Final
from xml.etree.ElementTree import Element

from dws.limits import KEEP_MAX_S
from dws.messages import COMPLIANCE
from dws.s3.bucket_settings import change_settings, read_settings
from dws.s3.errors import S3Error
from dws.s3.locks import MODES
from dws.s3.periods import DAY_S, days_in, parse_count, parse_days
from dws.s3.request import S3Request
from dws.s3.responses import respond_xml
from dws.s3.storage import Storage
from dws.s3.xml import XML_MAX_BYTES, children, choice, element, fields, malformed, parse_document, required
from dws.tenancy.bucket_history import HistoryChange
from dws.tenancy.records import ENABLED, Bucket, LockSettings

_DOCUMENT: Final = "ObjectLockConfiguration"
#: A quarter day allows for leap years. It also lets `Years=1` and `Days=365` each be returned as it was set.
_YEAR_S: Final = 365 * DAY_S + DAY_S // 4
_YEARS_MAX: Final = 100


async def get_lock_configuration(storage: Storage, request: S3Request) -> None:
    lock = (await read_settings(storage, request)).object_lock
    if lock is None:
        text = f"the bucket {request.bucket!r} does not have Object Lock"
        raise S3Error("ObjectLockConfigurationNotFoundError", text)
    respond_xml(request, _DOCUMENT, fields(ObjectLockEnabled="Enabled"), _rule_xml(lock))


async def put_lock_configuration(storage: Storage, request: S3Request) -> None:
    document = parse_document(await request.body.whole(XML_MAX_BYTES), _DOCUMENT)
    found = children(document, "ObjectLockEnabled", "Rule")
    choice(required(document, "ObjectLockEnabled"), {"Enabled": True})
    wanted = _parse_rule(found["Rule"]) if "Rule" in found else LockSettings()

    def plan(settings: Bucket) -> HistoryChange | None:
        if settings.versioning != ENABLED:
            raise S3Error("InvalidBucketState", "Object Lock requires versioning: first set it to Enabled")
        if settings.object_lock is not None and _is_weaker(wanted, settings.object_lock):
            request.permissions.check_admin("weaken or remove a bucket's default retention")
        return None if wanted == settings.object_lock else HistoryChange(object_lock=wanted)

    await change_settings(storage, request, plan)
    request.respond(200)


def _is_weaker(new: LockSettings, old: LockSettings) -> bool:
    return new.retain_s < old.retain_s or (old.mode == COMPLIANCE and new.mode != COMPLIANCE)


def _parse_rule(rule: Element) -> LockSettings:
    children(rule, "DefaultRetention")
    retention = required(rule, "DefaultRetention")
    found = children(retention, "Mode", "Days", "Years")
    mode = choice(required(retention, "Mode"), MODES)
    if ("Days" in found) == ("Years" in found):
        raise malformed("must have either Days or Years in DefaultRetention")
    if "Days" in found:
        return LockSettings(mode, parse_days(found["Days"]))
    return LockSettings(mode, _years_s(parse_count(found["Years"], _YEARS_MAX)))


def _rule_xml(lock: LockSettings) -> str:
    if not lock.mode:
        return ""
    years = ceil(lock.retain_s / _YEAR_S)
    period = fields(Years=years) if _years_s(years) == lock.retain_s else fields(Days=days_in(lock.retain_s))
    return element("Rule", element("DefaultRetention", fields(Mode=lock.mode.upper()), period))


def _years_s(years: int) -> int:
    return min(years * _YEAR_S, KEEP_MAX_S)
