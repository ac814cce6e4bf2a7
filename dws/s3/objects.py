"""S3 operations that write and delete objects. A successful upload is as durable as one made by `dws put`.

A body is read only after the request's headers and preconditions have been checked.
"""

from typing import Final, NamedTuple

from dws.limits import BATCH_MAX_PAGES
from dws.messages import ANY
from dws.s3.arguments import check_version
from dws.s3.conditions import WriteCondition
from dws.s3.errors import S3Error
from dws.s3.metadata import sent_metadata
from dws.s3.names import name_of
from dws.s3.request import S3Request
from dws.s3.responses import respond_xml
from dws.s3.storage import Storage
from dws.s3.xml import XML_MAX_BYTES, element, fields, malformed, parse

_OBJECT_ELEMENTS: Final = frozenset({"Key", "VersionId", "ETag", "Size", "LastModifiedTime"})


class _Deletion(NamedTuple):
    key: str
    version: str | None
    condition: WriteCondition


async def put_object(storage: Storage, request: S3Request) -> None:
    name, metadata = name_of(request.bucket, request.key), sent_metadata(request.headers)
    await storage.require_bucket(request.bucket, for_writing=True)
    condition = await storage.condition(request, name)
    request.respond(200, await storage.put_body(request, name, metadata, condition=condition))


async def delete_object(storage: Storage, request: S3Request) -> None:
    name = name_of(request.bucket, request.key)
    await storage.require_bucket(request.bucket, for_writing=True)
    await storage.remove(request, [name], {name: await storage.condition(request, name)})
    request.respond(204)


async def delete_objects(storage: Storage, request: S3Request) -> None:
    """Handle S3 DeleteObjects in one commit. An object that is rejected does not block the others."""
    await storage.require_bucket(request.bucket, for_writing=True)
    deletions, is_quiet = _parse_deletions(await request.body.whole(XML_MAX_BYTES))
    names, conditions, deleted, errors = [], {}, [], []
    for key, version, condition in deletions:
        try:
            request.permissions.check(request.bucket, key, writes=True)
            name = name_of(request.bucket, key)
            check_version(version)
            if (expected := await storage.version_for(name, condition)) != ANY:
                conditions[name] = expected
        except S3Error as error:
            errors.append(element("Error", fields(Key=key, Code=error.code, Message=str(error))))
        else:
            names.append(name)
            deleted.append(element("Deleted", fields(Key=key, VersionId=version)))
    await storage.remove(request, names, conditions)
    respond_xml(request, "DeleteResult", *([] if is_quiet else deleted), *errors)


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
