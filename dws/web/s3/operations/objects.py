"""S3 PutObject and PostObject. A successful upload is as durable as one made by `dws put`.

A body is read only after the request's headers and preconditions have been checked.
"""

import re
from typing import Final
from urllib.parse import quote, urlencode

from dws.protocol.s3.checksums import ETAG
from dws.web.s3.context.locks import sent_lock
from dws.web.s3.context.request import S3Request
from dws.web.s3.context.responses import respond_xml
from dws.web.s3.context.storage import Storage
from dws.web.s3.operations.acls import check_upload_acl
from dws.web.s3.wire.checksums import SDK_ALGORITHM, asked_checksum
from dws.web.s3.wire.errors import S3Error
from dws.web.s3.wire.metadata import Metadata, sent_metadata
from dws.web.s3.wire.names import name_of
from dws.web.s3.wire.tags import sent_tags
from dws.web.s3.wire.xml import fields

_URL: Final = re.compile(r"https?://[^\s/?#]+.*", re.IGNORECASE)
#: Everything that may stay as it is in a URL. Other characters are percent-encoded.
_URL_CHARACTERS: Final = "%/:?#[]@!$&'()*+,;="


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


async def post_object(storage: Storage, request: S3Request) -> None:
    """Store a form's file. The gateway has already checked the form's signature and policy."""
    assert request.form is not None
    form = request.form.fields
    redirect = form.get("success_action_redirect") or form.get("redirect")
    if redirect and not _URL.fullmatch(redirect):
        raise S3Error("InvalidArgument", "success_action_redirect must be an absolute http or https URL")
    headers = await store_object(storage, request)
    bucket, key, etag = request.bucket, request.key, dict(headers)[ETAG]
    if redirect:
        url, hash_sign, fragment = quote(redirect, safe=_URL_CHARACTERS).partition("#")
        query = urlencode({"bucket": bucket, "key": key, "etag": etag}, quote_via=quote)
        location = f"{url}{'&' if '?' in url else '?'}{query}{hash_sign}{fragment}"
        request.respond(303, [*headers, ("location", location)])
        return
    headers.append(("location", request.object_url))
    # As in S3, any other value means 204.
    if (status := form.get("success_action_status")) == "201":
        result = fields(Location=request.object_url, Bucket=bucket, Key=key, ETag=etag)
        respond_xml(request, "PostResponse", result, headers=headers, status=201)
    else:
        request.respond(200 if status == "200" else 204, headers)
