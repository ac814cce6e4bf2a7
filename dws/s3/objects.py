"""Operations that put and delete objects. An answer of success means what the return of a put means.

Nothing of a body is asked for before its head was found right and its conditions hold.
"""

from dws.limits import BATCH_MAX_PAGES
from dws.s3.answers import answer_xml
from dws.s3.arguments import check_version
from dws.s3.conditions import version_to_replace
from dws.s3.errors import S3Error
from dws.s3.metadata import sent_metadata
from dws.s3.names import name_of
from dws.s3.request import Request
from dws.s3.storage import Storage
from dws.s3.xml import XML_MAX_BYTES, element, fields, malformed, parse


async def put_object(storage: Storage, request: Request) -> None:
    name, metadata = name_of(request.bucket, request.key), sent_metadata(request.headers)
    await storage.require_bucket(request.bucket, for_writing=True)
    condition = await storage.condition(request, name)
    request.answer(200, await storage.put_body(request, name, metadata, condition=condition))


async def delete_object(storage: Storage, request: Request) -> None:
    name = name_of(request.bucket, request.key)
    await storage.require_bucket(request.bucket, for_writing=True)
    await storage.remove(request, [name], {name: await storage.condition(request, name)})
    request.answer(204)


async def delete_objects(storage: Storage, request: Request) -> None:
    """One decision for all. A key that is refused is told, and does not keep the others."""
    await storage.require_bucket(request.bucket, for_writing=True)
    document = parse(await request.body.whole(XML_MAX_BYTES))
    objects = document.findall("Object")
    if not 0 < len(objects) <= BATCH_MAX_PAGES:
        raise malformed(f"names {len(objects):,} objects, not 1 to {BATCH_MAX_PAGES:,}")
    names, conditions, deleted, errors = [], {}, [], []
    for each in objects:
        key, version = each.findtext("Key", ""), each.findtext("VersionId")
        try:
            name = name_of(request.bucket, key)
            check_version(version)
            if etag := each.findtext("ETag"):
                conditions[name] = version_to_replace(await storage.record(name), etag, None)
        except S3Error as error:
            errors.append(element("Error", fields(Key=key, Code=error.code, Message=str(error))))
        else:
            names.append(name)
            deleted.append(element("Deleted", fields(Key=key, VersionId=version)))
    await storage.remove(request, names, conditions)
    is_quiet = document.findtext("Quiet", "").strip().lower() == "true"
    answer_xml(request, "DeleteResult", *([] if is_quiet else deleted), *errors)
