"""GetBucketVersioning and PutBucketVersioning."""

from typing import Final

from dws.tenancy.bucket_history import HistoryChange
from dws.web.s3.context.request import S3Request
from dws.web.s3.context.responses import respond_xml
from dws.web.s3.context.storage import Storage
from dws.web.s3.operations.bucket_settings import change_settings, read_settings
from dws.web.s3.wire.errors import S3Error
from dws.web.s3.wire.settings.lock import VERSIONING_STATES
from dws.web.s3.wire.xml import children, choice, fields, parse_document

_DOCUMENT: Final = "VersioningConfiguration"


async def get_versioning(storage: Storage, request: S3Request) -> None:
    settings = await read_settings(storage, request)
    respond_xml(request, _DOCUMENT, fields(Status=settings.versioning.capitalize() or None))


async def put_versioning(storage: Storage, request: S3Request) -> None:
    document = parse_document(await request.body.whole(), _DOCUMENT)
    # The API reference has both spellings.
    found = children(document, "Status", "MfaDelete", "MFADelete")
    status = found.pop("Status", None)
    if any(choice(each, {"Enabled": True, "Disabled": False}) for each in found.values()):
        raise S3Error("NotImplemented", "MfaDelete is not supported; use Object Lock to protect versions")
    state = None if status is None else choice(status, VERSIONING_STATES)
    change = None if state is None else HistoryChange(versioning=state)
    await change_settings(storage, request, lambda it: None if it.versioning == state else change)
    request.respond(200)
