"""S3 PutObject. A successful upload is as durable as one made by `dws put`.

A body is read only after the request's headers and preconditions have been checked.
"""

from dws.web.s3.context.locks import sent_lock
from dws.web.s3.context.request import S3Request
from dws.web.s3.context.storage import Storage
from dws.web.s3.operations.acls import check_upload_acl
from dws.web.s3.wire.checksums import SDK_ALGORITHM, asked_checksum
from dws.web.s3.wire.metadata import Metadata, sent_metadata
from dws.web.s3.wire.names import name_of
from dws.web.s3.wire.tags import sent_tags


async def put_object(storage: Storage, request: S3Request) -> None:
    request.respond(200, await store_object(storage, request))


async def store_object(storage: Storage, request: S3Request) -> list[tuple[str, str]]:
    """Store the request's body as its object, and return the response headers."""
    name = name_of(request.bucket, request.key)
    metadata = new_metadata(request).with_tags(sent_tags(request.headers))
    await storage.require_bucket(request.bucket, for_writing=True)
    lock, condition = sent_lock(request), await storage.condition(request, name)
    # A form or a presigned URL is signed before the content is known, so it may name only the algorithm.
    asked = asked_checksum(request.headers) or asked_checksum(request.headers, SDK_ALGORITHM)
    if asked and not request.body.check.checksums:
        request.body.check.also_compute(asked)
    return await storage.put_body(request, name, metadata, condition=condition, lock=lock)


def new_metadata(request: S3Request) -> Metadata:
    """Return the metadata that a request gives a new object, after checking its ACL headers."""
    check_upload_acl(request)
    return sent_metadata(request.headers, is_site=bool(request.settings.is_site))
