"""The S3 operations on bucket policies."""

from typing import Final

from dws.access.public_access import PublicAccess
from dws.access.visibility import Visibility, is_listable, published_at
from dws.errors import BadRequest
from dws.protocol.limits import KIB
from dws.tenancy.records import check_bucket_size
from dws.web.s3.context.request import S3Request
from dws.web.s3.context.responses import respond_xml
from dws.web.s3.context.storage import Storage
from dws.web.s3.operations.bucket_settings import read_settings
from dws.web.s3.operations.visibility import publish
from dws.web.s3.wire.errors import S3Error
from dws.web.s3.wire.policy_documents import (
    ARN,
    BY_DEFAULT,
    GET,
    LIST,
    LOCATE,
    allow_everyone,
    parse_policy,
    policy_for,
    policy_text,
)
from dws.web.s3.wire.xml import fields

_POLICY_MAX_BYTES: Final = 20 * KIB


async def get_policy(storage: Storage, request: S3Request) -> None:
    settings = await read_settings(storage, request)
    policy = settings.policy
    if not policy and settings.public_patterns:
        policy = policy_for(PublicAccess.of_policy(settings), request.bucket)
    elif not policy:
        found = request.permissions.visibility(request.bucket)
        # Only a named key can close the folder, so other senders could not act on the report.
        is_by_default = found is Visibility.UNDECIDED and request.sender.key is not None
        if not (found is Visibility.PUBLIC or is_by_default):
            raise S3Error("NoSuchBucketPolicy", f"the bucket {request.bucket!r} has no policy")
        action = BY_DEFAULT if is_by_default else GET
        statements = [allow_everyone(action, f"{ARN}{request.bucket}/*")]
        if "" in settings.listable_prefixes:
            statements.append(allow_everyone([LOCATE, LIST], ARN + request.bucket))
        policy = policy_text(statements)
    request.respond(200, [("content-type", "application/json")], policy.encode())


async def put_policy(storage: Storage, request: S3Request) -> None:
    access, policy = parse_policy(await request.body.whole(_POLICY_MAX_BYTES), request.bucket)
    if access.patterns and "" not in access.readable:
        await _close_if_too_large(storage, request, access, policy)
    await publish(storage, request, access, policy)
    request.respond(204)


async def _close_if_too_large(
    storage: Storage, request: S3Request, access: PublicAccess, policy: str
) -> None:
    """End a bucket's unlimited public access and raise S3Error, if its narrower policy cannot be stored.

    Some applications test their rights by opening the whole bucket, and then name each public object.
    """
    if not (settings := await read_settings(storage, request)).public:
        return
    try:
        check_bucket_size(access.applied_to(settings, policy), "the policy names too many objects")
    except BadRequest as error:
        await publish(storage, request, PublicAccess())
        remedy = "The policy that opened the whole bucket was removed. Name the objects with a prefix or *"
        raise S3Error("InvalidRequest", f"{error}. {remedy}") from None


async def delete_policy(storage: Storage, request: S3Request) -> None:
    await publish(storage, request, PublicAccess())
    request.respond(204)


async def get_policy_status(storage: Storage, request: S3Request) -> None:
    """Report whether anyone can list or read a part of the bucket, even if only over HTTP or on a domain."""
    permissions, bucket = request.permissions, request.bucket
    is_public = bool(published_at(permissions.config, f"/{bucket}/")) or any(
        permissions.visibility(bucket, it).is_open or is_listable(permissions.config, f"/{bucket}/{it}")
        for it in ("", *(await read_settings(storage, request)).opened_prefixes)
    )
    respond_xml(request, "PolicyStatus", fields(IsPublic=is_public))
