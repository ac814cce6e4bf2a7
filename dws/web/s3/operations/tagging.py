"""The S3 operations on the tags of objects and buckets. Changing an object's tags makes no new version."""

from msgspec.structs import replace

from dws.access.policy import decide_tags
from dws.errors import Conflict, NotFound
from dws.protocol.messages import Action, Step
from dws.web.s3.auth.authentication import enforce
from dws.web.s3.context.request import S3Request, respond_xml
from dws.web.s3.context.storage import Storage
from dws.web.s3.operations.bucket_settings import read_settings, store_settings
from dws.web.s3.wire.errors import S3Error
from dws.web.s3.wire.metadata import (
    BUCKET_TAGS_MAX,
    OBJECT_TAGS_MAX,
    Tags,
    encoded_tags,
    parse_tagging,
    stored_metadata,
    stored_tags,
    tag_set_xml,
)
from dws.web.s3.wire.targets import LATEST, no_such_version
from dws.web.s3.wire.xml import SETTINGS_MAX_BYTES


async def get_object_tags(storage: Storage, request: S3Request) -> None:
    found = await storage.require_object(request.settings, request.key, request.version)
    respond_xml(request, "Tagging", tag_set_xml(stored_tags(found.record)), headers=found.version_headers)


async def put_object_tags(storage: Storage, request: S3Request) -> None:
    tags = parse_tagging(await request.body.whole(SETTINGS_MAX_BYTES), OBJECT_TAGS_MAX)
    request.respond(200, await _replace_object_tags(storage, request, tags))


async def delete_object_tags(storage: Storage, request: S3Request) -> None:
    request.respond(204, await _replace_object_tags(storage, request, ()))


async def _replace_object_tags(storage: Storage, request: S3Request, tags: Tags) -> list[tuple[str, str]]:
    """Replace the tags of the requested version, and return the response headers."""
    found = await storage.require_object(request.settings, request.key, request.version)
    record = found.record
    stored_metadata(record).with_tags(tags)  # checks the size
    if tags != (old_tags := stored_tags(record)):
        enforce(decide_tags(request.sender, request.settings, record.name, old_tags, tags))
        step = Step(Action.TAG, record.name, record.version, tags=encoded_tags(tags))
        try:
            await _commit_tags(storage, request, step)
        except NotFound:
            # Without a version id, the tags count as set just before the write that replaced the version.
            if request.version != LATEST:
                raise no_such_version(request.key, request.version) from None
    return found.version_headers


async def _commit_tags(storage: Storage, request: S3Request, step: Step) -> None:
    """Store tags. Raise S3Error if the object was removed meanwhile, for example by a lifecycle rule."""
    if request.version == LATEST:
        try:
            await storage.revise(request, [replace(step, condition=step.version)], bypass_governance=False)
        except Conflict:
            await storage.require_object(request.settings, request.key)
        else:
            return
    await storage.revise(request, [step], bypass_governance=False)


async def get_bucket_tags(storage: Storage, request: S3Request) -> None:
    if not (tags := (await read_settings(storage, request)).tags):
        raise S3Error("NoSuchTagSet", f"the bucket {request.bucket!r} has no tags")
    respond_xml(request, "Tagging", tag_set_xml(tags))


async def put_bucket_tags(storage: Storage, request: S3Request) -> None:
    tags = parse_tagging(await request.body.whole(SETTINGS_MAX_BYTES), BUCKET_TAGS_MAX)
    await replace_bucket_tags(storage, request, tags)
    request.respond(204)


async def delete_bucket_tags(storage: Storage, request: S3Request) -> None:
    await replace_bucket_tags(storage, request, ())
    request.respond(204)


async def replace_bucket_tags(storage: Storage, request: S3Request, tags: Tags) -> None:
    await store_settings(storage, request, lambda it: replace(it, tags=tags))
