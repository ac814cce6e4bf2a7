"""S3 DeleteObject and DeleteObjects.

In a versioned bucket, a deletion without a version id adds a delete marker, and one with an id takes that
version out of S3's list. Either way, the bucket's history keeps the content for its period.
"""

import asyncio
from collections.abc import Sequence
from typing import Final

from msgspec import Struct

from dws.access import principal
from dws.access.exposure import guarded_prefix, may_protect, stage_of
from dws.errors import Conflict, Locked, OverBound
from dws.protocol.limits import BATCH_MAX_PAGES
from dws.protocol.messages import ANY, NULL_VERSION, Action, Step
from dws.tenancy.records import ENABLED
from dws.web.s3.context.request import S3Request, respond_xml
from dws.web.s3.context.storage import Storage
from dws.web.s3.operations.locks import bypasses_governance, locked_error
from dws.web.s3.wire.conditions import UNCONDITIONAL, WriteCondition, sent_condition, version_to_replace
from dws.web.s3.wire.errors import S3Error, s3_error
from dws.web.s3.wire.names import (
    DELETE_MARKER,
    LATEST,
    VERSION_ID,
    format_id,
    name_of,
    no_such_version,
    normalize_key,
    parse_id,
)
from dws.web.s3.wire.xml import element, fields, malformed, parse

_OBJECT_ELEMENTS: Final = frozenset({"Key", "VersionId", "ETag", "Size", "LastModifiedTime"})
#: How many objects of one request are looked up at the same time.
_LOOKUPS_MAX: Final = 32


class _Deletion(Struct):
    """One object or version to delete, and the outcome.

    Attributes:
        step: What the cluster must do. None if the deletion was rejected, or the version is already gone.
        marker_id: The id of the delete marker that was added or deleted, if any.
    """

    sent_key: str
    version_id: str | None
    condition: WriteCondition
    step: Step | None = None
    marker_id: str | None = None
    error: S3Error | None = None

    @property
    def key(self) -> str:
        return normalize_key(self.sent_key)


async def delete_object(storage: Storage, request: S3Request) -> None:
    deletion = _Deletion(request.key, request.query.get("versionId"), sent_condition(request.headers))
    await storage.require_bucket(request.bucket, for_writing=True)
    await _prepare(storage, request, deletion)
    await _commit(storage, request, [deletion])
    if deletion.error is not None:
        raise deletion.error
    version_id = deletion.marker_id or deletion.version_id
    headers = [(VERSION_ID, version_id)] if version_id and request.settings.versioning else []
    request.respond(204, [*headers, DELETE_MARKER] if deletion.marker_id else headers)


async def delete_objects(storage: Storage, request: S3Request) -> None:
    """Handle S3 DeleteObjects, normally in one commit. A rejected object blocks only its guards."""
    await storage.require_bucket(request.bucket, for_writing=True)
    deletions, is_quiet = _parse_deletions(await request.body.whole())
    waiting = iter(deletions)

    async def prepare_waiting() -> None:
        for deletion in waiting:
            await _prepare(storage, request, deletion)

    await asyncio.gather(*(prepare_waiting() for _ in deletions[:_LOOKUPS_MAX]))
    # If the commit is split, the files that can set passwords must go last.
    ordered = sorted(deletions, key=lambda it: stage_of(f"/{request.bucket}/{it.key}", is_removal=True))
    _keep_guards(request, ordered, ordered)
    await _commit(storage, request, ordered)
    if errors := [it.error for it in deletions if it.error]:
        counts = f"{len(errors):,} of {len(deletions):,}"
        request.exchange.log_failure(errors[0].status, f"{counts} deletions failed: {errors[0].reason}")
    respond_xml(request, "DeleteResult", *(_result_xml(it) for it in deletions if it.error or not is_quiet))


async def _prepare(storage: Storage, request: S3Request, deletion: _Deletion) -> None:
    """Check a deletion's permission and preconditions, and set its `step` or its `error`."""
    try:
        request.permissions.check(principal.Action.DELETE, request.bucket, deletion.key)
        name, version = name_of(request.bucket, deletion.key), parse_id(deletion.version_id)
        if version != LATEST and request.settings.versioning:
            await _prepare_version(storage, deletion, name, version)
        elif version in (LATEST, NULL_VERSION):
            expected = await storage.version_for(name, deletion.condition)
            deletion.step = Step(Action.REMOVE, name, condition=expected)
        else:
            raise no_such_version(deletion.key, version)
    except S3Error as error:
        deletion.error = error


async def _prepare_version(storage: Storage, deletion: _Deletion, name: str, version: int | str) -> None:
    found = await storage.listed_version(name, version)
    if deletion.condition != UNCONDITIONAL:
        version_to_replace(found.record if found else None, deletion.condition)
    if found is not None:
        # By number, because `null` may name a newer version by the time of the commit.
        deletion.step = Step(Action.DELETE, name, found.version)
        deletion.marker_id = deletion.version_id if found.revision.is_marker else None


async def _commit(storage: Storage, request: S3Request, deletions: Sequence[_Deletion]) -> None:
    """Carry out the prepared deletions. A commit is atomic, so one that is refused is retried in halves."""
    steps = [it.step for it in deletions if it.step is not None]
    if not steps:
        return
    if not request.settings.versioning:
        conditions = {step.name: step.condition for step in steps if step.condition != ANY}
        await storage.remove(request, [step.name for step in steps], conditions)
        return
    try:
        version = await storage.revise(request, steps, bypass_governance=bypasses_governance(request))
    except (Locked, Conflict, OverBound) as error:
        if half := len(deletions) // 2:
            await _commit(storage, request, deletions[:half])
            _keep_guards(request, deletions[:half], deletions[half:])
            await _commit(storage, request, deletions[half:])
        else:
            is_locked = isinstance(error, Locked)
            deletions[0].error = locked_error(request, str(error)) if is_locked else s3_error(error)
        return
    marker_id = format_id(version if request.settings.versioning == ENABLED else NULL_VERSION)
    for deletion in deletions:
        if deletion.step is not None and deletion.step.action is Action.REMOVE:
            deletion.marker_id = marker_id


def _keep_guards(request: S3Request, decided: Sequence[_Deletion], pending: Sequence[_Deletion]) -> None:
    """Reject the pending deletion of a site's `_headers` file, if that of an object below it has failed."""
    staying = [f"/{request.bucket}/{it.key}" for it in decided if it.error]
    for deletion in pending if staying and request.settings.is_site else ():
        step = deletion.step
        if step and guarded_prefix(step.name) and any(may_protect(step.name, it) for it in staying):
            text = "it may set the password of an object that could not be deleted; delete it on its own"
            deletion.step, deletion.error = None, S3Error("InvalidRequest", text)


def _result_xml(deletion: _Deletion) -> str:
    named, marker_id = fields(Key=deletion.sent_key, VersionId=deletion.version_id), deletion.marker_id
    if deletion.error is not None:
        return element("Error", named, fields(Code=deletion.error.code, Message=str(deletion.error)))
    marker = fields(DeleteMarker=True, DeleteMarkerVersionId=marker_id) if marker_id else ""
    return element("Deleted", named, marker)


def _parse_deletions(body: bytes) -> tuple[list[_Deletion], bool]:
    """Parse a DeleteObjects body into the objects and the Quiet flag. The large XML tree is not retained."""
    document = parse(body)
    objects = document.findall("Object")
    if not 0 < len(objects) <= BATCH_MAX_PAGES:
        raise malformed(f"must list 1 to {BATCH_MAX_PAGES:,} objects, got {len(objects):,}")
    deletions = []
    for each in objects:
        values = {child.tag: child.text or "" for child in each}
        if len(values) < len(each) or not values.keys() <= _OBJECT_ELEMENTS:
            raise malformed("has an Object with a repeated or unknown element")
        get = values.get
        condition = WriteCondition(get("ETag"), size=get("Size"), modified=get("LastModifiedTime"))
        deletions.append(_Deletion(get("Key", ""), get("VersionId"), condition))
    return deletions, document.findtext("Quiet", "").strip().lower() == "true"
