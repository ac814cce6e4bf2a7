"""A bucket's visibility in S3: its access control list (ACL) and its policy.

A bucket has one visibility. Its ACL and its policy are two views of it, so the latest change of either wins.

dws stores no ACLs. The bucket ACLs `private` and `public-read` set the bucket's visibility. An object is as
visible as its bucket makes it, so PutObjectAcl may ask for nothing more. As in MinIO, an upload may: many
applications send `public-read` by default, even with private data. `dws doctor` reports such uploads.
"""

from collections.abc import Mapping
from typing import Final
from xml.etree.ElementTree import Element

from dws.access.policy import Action
from dws.access.public_access import PublicAccess
from dws.access.visibility import Visibility, is_closed, is_listable, published_at
from dws.errors import BadRequest, DwsError, Refused
from dws.hazards import Consent, Hazard, Unsafe, describe, unaccepted
from dws.protocol.limits import KIB
from dws.protocol.names import IGNORED_ACLS
from dws.protocol.temporary_pages import UPLOAD_KEY
from dws.tenancy.records import Bucket, check_bucket_size
from dws.web.base.auth.timestamps import Timestamps
from dws.web.base.transfers.resources import in_thread
from dws.web.s3.context.request import ACCOUNT, OWNER, S3Request, respond_xml
from dws.web.s3.context.storage import Storage
from dws.web.s3.operations.bucket_settings import read_settings, store_settings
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
from dws.web.s3.wire.xml import OWNER_ID, SETTINGS_MAX_BYTES, children, element, fields, parse_document

#: What the bucket ACL `public-read` grants.
PUBLIC_READ: Final = PublicAccess(("",), ("",))
#: S3 has no parameter with which to accept a hazard, so a statement of the policy gets this Sid.
_CONSENT_SID: Final = "DwsAllowPublic"

_CANNED: Final = "x-amz-acl"
_GRANT_PREFIX: Final = "x-amz-grant-"
_ALL_USERS: Final = "http://acs.amazonaws.com/groups/global/AllUsers"
#: The canned ACLs that dws can honour, and whether each lets everyone read. All buckets have the same owner.
_IS_PUBLIC: Final = {
    "private": False, "bucket-owner-read": False, "bucket-owner-full-control": False, "public-read": True,
}  # fmt: skip
_OTHER_CANNED: Final = ("public-read-write", "authenticated-read", "aws-exec-read", "log-delivery-write")
_SUPPORTED: Final = (
    "dws supports the ACLs private and public-read; give other rights with `dws access-key create`"
)

_POLICY_MAX_BYTES: Final = 20 * KIB
#: A policy is still read up to this size, so that a list of objects that outgrows the limit stays public.
_EXAMINED_MAX_BYTES: Final = 256 * KIB
_TOO_LARGE: Final = "MaxMessageLengthExceeded"
#: These errors concern the policy, and not the sender's rights or an outage.
_REFUSED_STATUSES: Final = (400, 409, 501)
_SHORTEN: Final = "Name the objects with a prefix or *"


async def publish(storage: Storage, request: S3Request, access: PublicAccess, policy: str = "") -> None:
    """Give anonymous readers exactly this access. Raises S3Error."""
    permissions = request.permissions
    for prefix in access.readable + access.listable + access.patterns:
        if is_closed(permissions.config, f"/{request.bucket}/{prefix}"):
            text = "cannot be made public, because the balancer's `private` setting covers it"
            raise S3Error("AccessDenied", f"{f'/{request.bucket}/{prefix}'!r} {text}")

    def plan(settings: Bucket) -> Bucket:
        # Only a named access key can still use a private bucket. For others, the default of `/` returns.
        closed = False if permissions.allows(Action.MAKE_PRIVATE, request.bucket) else None
        is_open = settings.public or permissions.visibility(request.bucket).is_open
        rest = closed if is_open or any(access) else settings.public
        wanted = access.applied_to(settings, policy, rest)
        if wanted != settings:
            permissions.check(Action.CHANGE_VISIBILITY, request.bucket, settings=settings)
        return wanted

    # A policy that names an object is meant to publish it. The Sid also accepts an incomplete search.
    named = Consent.of(access.patterns)
    wide = Consent.of([*access.patterns, f"/{request.bucket}/"], allow_public=True)
    try:
        await store_settings(storage, request, plan, wide if f'"{_CONSENT_SID}"' in policy else named)
    except Unsafe as error:
        raise Refused(describe(error.hazards, lambda it: _as_s3_option(request.bucket, it, wide))) from None


def _as_s3_option(bucket: str, hazard: Hazard, with_sid: Consent) -> str:
    if unaccepted([hazard], with_sid):
        return f"--allow-secret with each path to `dws bucket set {bucket} --public`"
    return f"the Sid {_CONSENT_SID} in a bucket policy"


async def make_private(storage: Storage, request: S3Request) -> None:
    """Do what `dws bucket set --private` does. Raises S3Error."""

    def plan(settings: Bucket) -> Bucket:
        if settings.public is False and not settings.opened_prefixes:
            return settings
        request.permissions.check(Action.MAKE_PRIVATE, request.bucket)
        return settings.with_visibility(False)

    await store_settings(storage, request, plan)


async def get_bucket_acl(storage: Storage, request: S3Request) -> None:
    await storage.require_bucket(request.bucket)
    _respond_with_acl(request, request.permissions.visibility(request.bucket).is_open)


async def put_bucket_acl(storage: Storage, request: S3Request) -> None:
    if not await _is_public_acl(request):
        await make_private(storage, request)
    elif not _restates_public(request):
        # A folder that is open because `/` is may get its document back, which must not open its listing.
        is_open = request.permissions.visibility(request.bucket).is_open
        is_written_back = is_open and not _parse_headers(request.headers)
        await publish(storage, request, PublicAccess(("",)) if is_written_back else PUBLIC_READ)
    request.respond(200)


def _restates_public(request: S3Request) -> bool:
    """Return True if a public ACL only confirms that a bucket is public, and must not open its listing.

    GetBucketAcl reports READ for every public bucket, and tools write that document back. A sender who may
    not change the bucket's visibility can also confirm it with a header.
    """
    may_change = request.permissions.allows(Action.CHANGE_VISIBILITY, request.bucket)
    is_public = request.permissions.visibility(request.bucket) is Visibility.PUBLIC
    return is_public and not (may_change and _parse_headers(request.headers))


async def get_object_acl(storage: Storage, request: S3Request) -> None:
    await storage.require_object(request.settings, request.key, request.version)
    _respond_with_acl(request, _is_published(request))


async def put_object_acl(storage: Storage, request: S3Request) -> None:
    is_public = await _is_public_acl(request)
    await storage.require_object(request.settings, request.key, request.version)
    if is_public and not _is_published(request):
        text = (
            f"an object ACL cannot make {request.key[:80]!r} public. Share it with a presigned URL, or name"
            " it in a bucket policy"
        )
        # s3cmd copies the source's ACL after each copy, and continues only after this error code.
        raise S3Error("NotImplemented", text)
    request.respond(200)


def check_upload_acl(request: S3Request) -> None:
    """Raise S3Error if the ACL headers of a new object are invalid, or name another account."""
    _shares_upload(request)


def note_ignored_acl(notes: Timestamps, request: S3Request) -> None:
    """Leave a note for `dws doctor` if an upload's ACL asked for more readers than the object has."""
    if _shares_upload(request) and not request.permissions.visibility(request.bucket, request.key).is_open:
        event = f"an ignored ACL in the bucket {request.bucket}"
        notes.touch(IGNORED_ACLS + request.bucket, event, {UPLOAD_KEY: request.key})


def _shares_upload(request: S3Request) -> bool:
    return request.headers.get(_CANNED) in _OTHER_CANNED or asks_for_public(request)


def asks_for_public(request: S3Request) -> bool:
    """Return True if the headers of a new bucket or object let everyone read it.

    Raises S3Error for an unsupported ACL, but only with a named access key. Programs that use other
    keys rely on being able to send any ACL header.
    """
    if request.sender.key is None:
        return request.headers.get(_CANNED) == "public-read"
    return bool(_parse_headers(request.headers))


def _is_published(request: S3Request) -> bool:
    return request.permissions.visibility(request.bucket, request.key) is Visibility.PUBLIC


async def _is_public_acl(request: S3Request) -> bool:
    """Return True if the ACL of a PutBucketAcl or PutObjectAcl request lets everyone read. Raises S3Error."""
    in_headers, body = _parse_headers(request.headers), await request.body.whole(SETTINGS_MAX_BYTES)
    if (in_headers is None) != bool(body):
        raise S3Error("InvalidRequest", "the request must have an ACL either in its headers or in its body")
    return parse_acl(body) if in_headers is None else in_headers


def _parse_headers(headers: Mapping[str, str]) -> bool | None:
    """Return True for a public ACL in the headers, False for a private one, and None if there is none."""
    grants = {
        name.removeprefix(_GRANT_PREFIX): headers[name] for name in headers if name.startswith(_GRANT_PREFIX)
    }
    if not (canned := headers.get(_CANNED, "")):
        grantees = [(permission, each) for permission, text in grants.items() for each in text.split(",")]
        found = [_is_public_grant(it.partition("=")[2].strip(' "'), name.upper()) for name, it in grantees]
        return any(found) if found else None
    if grants:
        raise S3Error("InvalidRequest", f"{_CANNED} cannot be combined with {_GRANT_PREFIX}* headers")
    if canned not in _IS_PUBLIC:
        code = "NotImplemented" if canned in _OTHER_CANNED else "InvalidArgument"
        raise S3Error(code, f"cannot apply the ACL {canned[:40]!r}: {_SUPPORTED}")
    return _IS_PUBLIC[canned]


def parse_acl(body: bytes) -> bool:
    """Return True if an AccessControlPolicy document lets everyone read. Raises S3Error for other grants."""
    found = children(parse_document(body, "AccessControlPolicy"), "Owner", "AccessControlList")
    grantees = []
    for grant in found.get("AccessControlList", Element("")):
        children(grant, "Grantee", "Permission")
        grantee = grant.findtext("Grantee/URI") or grant.findtext("Grantee/ID") or ""
        grantees.append(_is_public_grant(grantee.strip(), grant.findtext("Permission", "").strip()))
    return any(grantees)


def _is_public_grant(grantee: str, permission: str) -> bool:
    if grantee != OWNER_ID and (grantee, permission) != (_ALL_USERS, "READ"):
        raise S3Error("NotImplemented", f"cannot grant {permission[:20]} to {grantee[:80]!r}: {_SUPPORTED}")
    return grantee == _ALL_USERS


def _respond_with_acl(request: S3Request, is_public: bool) -> None:
    grants = _grant_xml("CanonicalUser", ACCOUNT, "FULL_CONTROL")
    if is_public:
        grants += _grant_xml("Group", fields(URI=_ALL_USERS), "READ")
    respond_xml(request, "AccessControlPolicy", OWNER, element("AccessControlList", grants))


def _grant_xml(kind: str, grantee: str, permission: str) -> str:
    opening = f'<Grantee xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance" xsi:type="{kind}">'
    return element("Grant", opening, grantee, "</Grantee>", fields(Permission=permission))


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
