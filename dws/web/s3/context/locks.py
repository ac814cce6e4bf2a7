"""Conversion between the lock of an object version and S3's `x-amz-object-lock-*` headers."""

import time
from collections.abc import Mapping
from typing import Final

from dws.access.principal import Action
from dws.protocol.messages import COMPLIANCE, ObjectLock
from dws.tenancy.records.restrictions import Right
from dws.tenancy.state_rules import lock_refusal
from dws.web.s3.context.request import S3Request
from dws.web.s3.wire.errors import S3Error
from dws.web.s3.wire.periods import format_time, parse_time
from dws.web.s3.wire.settings.lock import MODES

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
