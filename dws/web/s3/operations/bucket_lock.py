"""GetObjectLockConfiguration and PutObjectLockConfiguration."""

from dws.access.principal import Action
from dws.protocol.messages import COMPLIANCE
from dws.tenancy.bucket_history import HistoryChange
from dws.tenancy.records import ENABLED, Bucket, LockSettings
from dws.web.s3.context.request import S3Request
from dws.web.s3.context.responses import respond_xml
from dws.web.s3.context.storage import Storage
from dws.web.s3.operations.bucket_settings import change_settings, read_settings
from dws.web.s3.wire.errors import S3Error
from dws.web.s3.wire.periods import DAY_S
from dws.web.s3.wire.settings.lock import DOCUMENT, parse_lock, rule_xml
from dws.web.s3.wire.xml import fields


async def get_lock_configuration(storage: Storage, request: S3Request) -> None:
    lock = (await read_settings(storage, request)).object_lock
    if lock is None:
        text = f"the bucket {request.bucket!r} does not have Object Lock"
        raise S3Error("ObjectLockConfigurationNotFoundError", text)
    respond_xml(request, DOCUMENT, fields(ObjectLockEnabled="Enabled"), rule_xml(lock))


async def put_lock_configuration(storage: Storage, request: S3Request) -> None:
    wanted = parse_lock(await request.body.whole())

    def plan(settings: Bucket) -> HistoryChange | None:
        if settings.versioning != ENABLED:
            raise S3Error("InvalidBucketState", "Object Lock requires versioning: first set it to Enabled")
        if wanted == settings.object_lock:
            return None
        if settings.object_lock is None:
            request.permissions.check(Action.ENABLE_LOCK, request.bucket, settings=settings)
        elif _is_weaker(wanted, settings.object_lock):
            request.permissions.check(Action.UNLOCK, request.bucket)
        if wanted.mode == COMPLIANCE:
            request.permissions.check(Action.LOCK_FOR_COMPLIANCE, request.bucket, settings=settings)
        return HistoryChange(object_lock=wanted)

    await change_settings(storage, request, plan)
    request.respond(200)


def _is_weaker(new: LockSettings, old: LockSettings) -> bool:
    if new.years and old.calendar_years:
        is_shorter = new.years < old.calendar_years
    else:
        # Calendar years can have one leap day less than `retain_s` includes.
        is_shorter = new.retain_s - (DAY_S if new.years % 4 else 0) < old.retain_s
    return is_shorter or (old.mode == COMPLIANCE and new.mode != COMPLIANCE)
