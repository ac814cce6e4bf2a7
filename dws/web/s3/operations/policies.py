"""The S3 operations on bucket policies."""

from typing import Final

from dws.access.public_access import PublicAccess
from dws.access.visibility import Visibility, is_listable, published_at
from dws.errors import BadRequest, DwsError
from dws.protocol.limits import KIB
from dws.tenancy.records import Bucket, check_bucket_size
from dws.web.base.transfers.fair_threads import in_thread
from dws.web.s3.context.request import S3Request
from dws.web.s3.context.responses import respond_xml
from dws.web.s3.context.storage import Storage
from dws.web.s3.operations.bucket_settings import read_settings
from dws.web.s3.operations.visibility import publish
from dws.web.s3.wire.errors import S3Error, s3_error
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
from dws.web.s3.wire.settings.refused_policies import access_after_refusal
from dws.web.s3.wire.xml import fields

_POLICY_MAX_BYTES: Final = 20 * KIB
#: A policy is still read up to this size, so that a list of objects that outgrows the limit stays public.
_EXAMINED_MAX_BYTES: Final = 256 * KIB
_TOO_LARGE: Final = "MaxMessageLengthExceeded"
#: These errors concern the policy, and not the sender's rights or an outage.
_REFUSED_STATUSES: Final = (400, 409, 501)
_SHORTEN: Final = "Name the objects with a prefix or *"


async def get_policy(storage: Storage, request: S3Request) -> None:
    settings = await read_settings(storage, request)
    policy = settings.policy
    if not policy and settings.public_patterns:
        policy = policy_for(PublicAccess.of_policy(settings), request.bucket)
    elif not policy:
        found = request.permissions.visibility(request.bucket)
        # Only a named key can close the folder, so other senders could not act on the report.
        is_by_default = found is Visibility.INHERITED and request.sender.key is not None
        if not (found is Visibility.PUBLIC or is_by_default):
            raise S3Error("NoSuchBucketPolicy", f"the bucket {request.bucket!r} has no policy")
        action = BY_DEFAULT if is_by_default else GET
        statements = [allow_everyone(action, f"{ARN}{request.bucket}/*")]
        if "" in settings.listable_prefixes:
            statements.append(allow_everyone([LOCATE, LIST], ARN + request.bucket))
        policy = policy_text(statements)
    request.respond(200, [("content-type", "application/json")], policy.encode())


async def put_policy(storage: Storage, request: S3Request) -> None:
    document: bytes | None = b""
    try:
        document = await _read_policy(request)
        if document is None or len(document) > _POLICY_MAX_BYTES:
            size = f"more than {_EXAMINED_MAX_BYTES:,}" if document is None else f"{len(document):,}"
            text = f"the policy has {size} bytes (limit: {_POLICY_MAX_BYTES:,}). {_SHORTEN}"
            raise S3Error(_TOO_LARGE, text)
        access, policy = parse_policy(document, request.bucket)
        if access.patterns:
            _check_size(access.applied_to(await read_settings(storage, request), policy))
        await publish(storage, request, access, policy)
    except (S3Error, DwsError) as error:
        refusal = error if isinstance(error, S3Error) else s3_error(error)
        if refusal.status not in _REFUSED_STATUSES:
            raise
        outcome = await _restrict(storage, request, document)
        raise S3Error(refusal.code, f"{refusal}. {outcome}", refusal.headers, refusal.status) from error
    request.respond(204)


async def _read_policy(request: S3Request) -> bytes | None:
    """Return the request's body, or None if it is too large to examine."""
    try:
        return await request.body.whole(_EXAMINED_MAX_BYTES)
    except S3Error as error:
        if error.code != _TOO_LARGE:
            raise
        return None


def _check_size(settings: Bucket) -> None:
    try:
        check_bucket_size(settings, "the policy names too many objects")
    except BadRequest as error:
        raise S3Error("InvalidRequest", f"{error}. {_SHORTEN}") from None


async def _restrict(storage: Storage, request: S3Request, document: bytes | None) -> str:
    """End the public access that a refused policy would have limited, and describe what is public now.

    Some applications test their rights by opening the whole bucket, and then send their real policy.
    A policy that was not read, whose `document` is None, may have limited any access.
    """
    settings, bucket = await read_settings(storage, request), request.bucket
    current = PublicAccess.of_policy(settings)
    if settings.public:
        current = PublicAccess(("",), current.listable)
    kept = PublicAccess()
    if document is not None:
        kept = await in_thread(bucket, access_after_refusal, current, document, bucket)
    has_domain = published_at(request.permissions.config, f"/{bucket}/")
    state = f"(now {kept}){'. Its domains still serve their files' if has_domain else ''}"
    if kept != current:
        await publish(storage, request, kept, policy_for(kept, bucket) if any(kept) else "")
        return f"The bucket's access that this policy would have limited was removed {state}"
    if request.permissions.visibility(bucket) is Visibility.INHERITED:
        return f"The bucket is still public, as / is; `dws bucket set {bucket} --private` closes it"
    return f"The bucket is unchanged {state}"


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
