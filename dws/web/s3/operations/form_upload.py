"""S3 PostObject. The gateway has already checked the form's signature and policy."""

import re
from typing import Final
from urllib.parse import quote, urlencode

from dws.protocol.s3.checksums import ETAG
from dws.web.s3.context.request import S3Request
from dws.web.s3.context.responses import respond_xml
from dws.web.s3.context.storage import Storage
from dws.web.s3.operations.objects import store_object
from dws.web.s3.wire.errors import S3Error
from dws.web.s3.wire.xml import fields

_URL: Final = re.compile(r"https?://[^\s/?#]+.*", re.IGNORECASE)
#: Everything that may stay as it is in a URL. Other characters are percent-encoded.
_URL_CHARACTERS: Final = "%/:?#[]@!$&'()*+,;="


async def post_object(storage: Storage, request: S3Request) -> None:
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
