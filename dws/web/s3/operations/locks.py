"""S3 Object Lock: the `x-amz-object-lock-*` headers, and the operations on retention and legal holds.

The balancer enforces locks, but allows a gateway everything that an admin may do. So these handlers check
whether the access key is an admin key.
"""

import time
from collections.abc import Mapping
from typing import Final

from dws.access.policy import Action
from dws.errors import Locked, NotFound
from dws.protocol.messages import COMPLIANCE, ObjectLock, Step
from dws.protocol.messages import Action as StepAction
from dws.tenancy.records.access_keys import Right
from dws.tenancy.state_rules import lock_refusal
from dws.web.s3.context.request import S3Request, respond_xml
from dws.web.s3.context.storage import Storage, StoredObject
from dws.web.s3.wire.errors import S3Error
from dws.web.s3.wire.periods import format_time, parse_time
from dws.web.s3.wire.settings.lock import MODES
from dws.web.s3.wire.targets import no_such_version
from dws.web.s3.wire.xml import children, choice, fields, parse_document, required

HOLD_STATES: Final = {"ON": True, "OFF": False}

_PREFIX: Final = "x-amz-object-lock-"
_MODE: Final = f"{_PREFIX}mode"
_UNTIL: Final = f"{_PREFIX}retain-until-date"
_HOLD: Final = f"{_PREFIX}legal-hold"
_HEADER_RIGHTS: Final = {_MODE: Right.GET_RETENTION, _UNTIL: Right.GET_RETENTION, _HOLD: Right.GET_LEGAL_HOLD}
_BYPASS: Final = "x-amz-bypass-governance-retention"


def sent_lock(request: S3Request) -> ObjectLock | None:
    """Return the lock that an upload or a copy asks for, if any. Raises S3Error."""
    headers = request.headers
    names = {name for name in headers if name.startswith(_PREFIX)}
    if not names:
        return None
    if unknown := names - {_MODE, _UNTIL, _HOLD}:
        raise S3Error("NotImplemented", f"the header {min(unknown)[:80]} is not supported")
    require_object_lock(request)
    if (_MODE in names) != (_UNTIL in names):
        raise S3Error("InvalidArgument", f"{_MODE} and {_UNTIL} must be sent together")
    for name, allowed in ((_MODE, MODES), (_HOLD, HOLD_STATES)):
        if name in names and headers[name] not in allowed:
            text = f"{name} must be {' or '.join(allowed)}, got {headers[name][:40]!r}"
            raise S3Error("InvalidArgument", text)
    until = parse_retain_until(_UNTIL, headers[_UNTIL]) if _UNTIL in names else 0.0
    lock = ObjectLock(MODES[headers[_MODE]] if until else "", until, HOLD_STATES[headers.get(_HOLD, "OFF")])
    if lock == ObjectLock():
        return None
    check_lock(request, lock)
    return lock


def check_lock(request: S3Request, lock: ObjectLock) -> None:
    """Raise S3Error unless the sender may give the request's object this lock."""
    action = Action.LOCK_FOR_COMPLIANCE if lock.mode == COMPLIANCE else Action.LOCK
    request.permissions.check(action, request.bucket, request.key)
    # The balancer takes a gateway for an admin, and the policy has just decided about compliance mode.
    if reason := lock_refusal(request.settings, lock, time.time(), may_use_compliance=True):
        raise S3Error("AccessDenied", reason)


def lock_headers(lock: ObjectLock | None) -> dict[str, str]:
    if lock is None:
        return {}
    retention = {_MODE: lock.mode.upper(), _UNTIL: format_time(lock.retain_until)} if lock.mode else {}
    return retention | ({_HOLD: "ON"} if lock.legal_hold else {})


def withheld_lock_headers(request: S3Request) -> tuple[str, ...]:
    """Return the names of the response headers that the sender may not see."""
    if not (request.sender.key and request.sender.key.withheld):
        return ()
    name = f"/{request.bucket}/{request.key}"
    return tuple(it for it, right in _HEADER_RIGHTS.items() if not request.permissions.has_right(right, name))


def parse_retain_until(name: str, text: str) -> float:
    if (at := parse_time(name, text)) <= time.time():
        raise S3Error("InvalidArgument", f"{name} must be in the future, got {format_time(at)}")
    return at


def require_object_lock(request: S3Request) -> None:
    if request.settings.object_lock is None:
        text = f"the bucket {request.bucket!r} does not have Object Lock"
        raise S3Error("InvalidRequest", f"{text}; turn it on with PutObjectLockConfiguration")


def bypasses_governance(request: S3Request) -> bool:
    """Return True if the request asks to override governance retention, and its sender may do that."""
    return _asks_bypass(request.headers) and request.permissions.allows(Action.UNLOCK, request.bucket)


def locked_error(request: S3Request, reason: str) -> S3Error:
    """Return the error for a change that the balancer refused because of a lock."""
    is_denied = _asks_bypass(request.headers) and not bypasses_governance(request)
    return S3Error("AccessDenied", reason + f"; {_BYPASS} requires an admin access key" * is_denied)


def _asks_bypass(headers: Mapping[str, str]) -> bool:
    return headers.get(_BYPASS, "").lower() == "true"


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
    await _change_lock(storage, request, await _lockable(storage, request), StepAction.RETAIN, lock)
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
            request.permissions.check(Action.UNLOCK, request.bucket, request.key)
        await _change_lock(storage, request, found, StepAction.HOLD, ObjectLock(legal_hold=is_on))
    request.respond(200)


async def _lockable(storage: Storage, request: S3Request) -> StoredObject:
    await storage.require_bucket(request.bucket)
    require_object_lock(request)
    return await storage.require_object(request.settings, request.key, request.version)


async def _change_lock(
    storage: Storage, request: S3Request, found: StoredObject, action: StepAction, lock: ObjectLock
) -> None:
    check_lock(request, lock)
    step = Step(action, found.record.name, found.record.version, lock=lock)
    try:
        await storage.revise(request, [step], bypass_governance=bypasses_governance(request))
    except Locked as error:
        raise locked_error(request, str(error)) from None
    except NotFound:
        raise no_such_version(request.key, step.version) from None
