"""The S3 operations on the retention period and the legal hold of an object version.

The balancer enforces locks, but allows a gateway everything that an admin may do. So these handlers check
whether the access key is an admin key.
"""

from dws.access import principal
from dws.errors import Locked, NotFound
from dws.protocol.messages import Action, ObjectLock, Step
from dws.web.s3.context.locks import (
    HOLD_STATES,
    bypasses_governance,
    check_lock,
    locked_error,
    parse_retain_until,
    require_object_lock,
)
from dws.web.s3.context.request import S3Request
from dws.web.s3.context.responses import respond_xml
from dws.web.s3.context.storage import Storage, StoredObject
from dws.web.s3.wire.errors import S3Error
from dws.web.s3.wire.periods import format_time
from dws.web.s3.wire.settings.lock import MODES
from dws.web.s3.wire.version_ids import no_such_version
from dws.web.s3.wire.xml import children, choice, fields, parse_document, required


async def get_retention(storage: Storage, request: S3Request) -> None:
    lock = (await _lockable(storage, request)).lock
    if not lock.mode:
        raise S3Error("NoSuchObjectLockConfiguration", "this version of the object has no retention period")
    details = fields(Mode=lock.mode.upper(), RetainUntilDate=format_time(lock.retain_until))
    respond_xml(request, "Retention", details)


async def put_retention(storage: Storage, request: S3Request) -> None:
    """Set a retention period. An empty document removes it."""
    body = await request.body.whole()
    document, lock = parse_document(body, "Retention", "ObjectLockRetention"), ObjectLock()
    if children(document, "Mode", "RetainUntilDate"):
        mode, until = choice(required(document, "Mode"), MODES), required(document, "RetainUntilDate")
        lock = ObjectLock(mode, parse_retain_until(until.tag, until.text or ""))
    await _change_lock(storage, request, await _lockable(storage, request), Action.RETAIN, lock)
    request.respond(200)


async def get_legal_hold(storage: Storage, request: S3Request) -> None:
    lock = (await _lockable(storage, request)).lock
    respond_xml(request, "LegalHold", fields(Status="ON" if lock.legal_hold else "OFF"))


async def put_legal_hold(storage: Storage, request: S3Request) -> None:
    document = parse_document(await request.body.whole(), "LegalHold", "ObjectLockLegalHold")
    children(document, "Status")
    is_on = choice(required(document, "Status"), HOLD_STATES)
    found = await _lockable(storage, request)
    if is_on != found.lock.legal_hold:
        if not is_on:
            request.permissions.check(principal.Action.UNLOCK, request.bucket, request.key)
        await _change_lock(storage, request, found, Action.HOLD, ObjectLock(legal_hold=is_on))
    request.respond(200)


async def _lockable(storage: Storage, request: S3Request) -> StoredObject:
    await storage.require_bucket(request.bucket)
    require_object_lock(request)
    return await storage.require_object(request.settings, request.key, request.version)


async def _change_lock(
    storage: Storage, request: S3Request, found: StoredObject, action: Action, lock: ObjectLock
) -> None:
    check_lock(request, lock)
    step = Step(action, found.record.name, found.record.version, lock=lock)
    try:
        await storage.revise(request, [step], bypass_governance=bypasses_governance(request))
    except Locked as error:
        raise locked_error(request, str(error)) from None
    except NotFound:
        raise no_such_version(request.key, step.version) from None
