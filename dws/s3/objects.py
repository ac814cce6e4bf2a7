"""S3 PutObject. A successful upload is as durable as one made by `dws put`.

A body is read only after the request's headers and preconditions have been checked.
"""

from dws.s3.locks import sent_lock
from dws.s3.metadata import sent_metadata
from dws.s3.names import name_of
from dws.s3.request import S3Request
from dws.s3.storage import Storage


async def put_object(storage: Storage, request: S3Request) -> None:
    name, metadata = name_of(request.bucket, request.key), sent_metadata(request.headers)
    await storage.require_bucket(request.bucket, for_writing=True)
    lock, condition = sent_lock(request), await storage.condition(request, name)
    request.respond(200, await storage.put_body(request, name, metadata, condition=condition, lock=lock))
