"""A bucket's visibility in S3: its access control list (ACL), its policy and its public access block.

As at Amazon, the bucket ACL `public-read` lets anyone list the bucket, and only a policy opens its objects.
A policy replaces the ACL, and the ACL `private` ends the policy, so a request to close a bucket closes it.

dws stores no object ACLs. An object is as visible as its bucket makes it, so PutObjectAcl may ask for nothing
else. As in MinIO, an upload may: many applications send `public-read` by default, even with private data.
`dws doctor` reports such uploads.
"""

from collections.abc import Callable, Mapping
from typing import Final
from xml.etree.ElementTree import Element

from dws.access.policy import Action
from dws.access.public_access import PublicAccess
from dws.access.visibility import Visibility, is_closed, is_listable, published_at
from dws.errors import BadRequest, DwsError
from dws.hazards import Consent, Hazard, Unsafe, describe, unaccepted
from dws.protocol.limits import KIB
from dws.protocol.names import IGNORED_ACLS
from dws.protocol.temporary_pages import UPLOAD_KEY
from dws.tenancy.records import Bucket, check_bucket_size
from dws.tenancy.records.buckets import BLOCK_ACLS, BLOCK_POLICY, BLOCK_SETTINGS, RESTRICT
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
from dws.web.s3.wire.settings.access_block import DOCUMENT, Grants, parse_block, with_acl, with_block
from dws.web.s3.wire.settings.refused_policies import access_after_refusal
from dws.web.s3.wire.xml import OWNER_ID, SETTINGS_MAX_BYTES, children, element, fields, parse_document

#: S3 has no parameter with which to accept a hazard, so a statement of the policy gets this Sid.
_CONSENT_SID: Final = "DwsAllowPublic"

_CANNED: Final = "x-amz-acl"
_GRANT_PREFIX: Final = "x-amz-grant-"
#: Amazon counts a grant to any of these groups as public.
_PUBLIC_GROUPS: Final = "http://acs.amazonaws.com/groups/global/"
_ALL_USERS: Final = f"{_PUBLIC_GROUPS}AllUsers"
_PUBLIC_CANNED: Final = ("public-read", "public-read-write", "authenticated-read")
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


async def _publish(storage: Storage, request: S3Request, access: PublicAccess, policy: str = "") -> None:
    """Give anonymous readers exactly this access, as far as the bucket's block allows. Raises S3Error."""
    permissions = request.permissions
    _check_not_closed(request, access)

    def plan(settings: Bucket) -> Bucket:
        # Only a named access key can still use a private bucket. For others, the default of `/` returns.
        closed = False if permissions.allows(Action.MAKE_PRIVATE, request.bucket) else None
        is_open = settings.public or permissions.visibility(request.bucket).is_open
        rest = closed if is_open or any(access) else settings.public
        return Grants(access, policy).applied_to(settings, rest)

    await _store_visibility(storage, request, plan, Grants(access, policy))


async def open_listing(storage: Storage, request: S3Request) -> None:
    """Give a bucket the ACL `public-read`. Raises S3Error."""
    _check_not_closed(request, access := PublicAccess(listable=("",)))
    await _store_visibility(storage, request, with_acl, Grants(access))


def _check_not_closed(request: S3Request, access: PublicAccess) -> None:
    for prefix in access.readable + access.listable + access.patterns:
        if is_closed(request.permissions.config, f"/{request.bucket}/{prefix}"):
            text = "cannot be made public, because the balancer's `private` setting covers it"
            raise S3Error("AccessDenied", f"{f'/{request.bucket}/{prefix}'!r} {text}")


async def _store_visibility(
    storage: Storage, request: S3Request, plan: Callable[[Bucket], Bucket], asked: Grants
) -> None:
    """Store what `plan` makes of the bucket's settings, with the consent that `asked` expresses."""

    def checked(settings: Bucket) -> Bucket:
        if (wanted := plan(settings)) != settings:
            request.permissions.check(Action.CHANGE_VISIBILITY, request.bucket, settings=settings)
        return wanted

    # A policy that names an object is meant to publish it. The Sid also accepts an incomplete search.
    named = Consent.of(asked.access.patterns)
    wide = Consent.of([*asked.access.patterns, f"/{request.bucket}/"], allow_public=True)
    try:
        await store_settings(
            storage, request, checked, wide if f'"{_CONSENT_SID}"' in asked.policy else named
        )
    except Unsafe as error:
        text = describe(error.hazards, lambda it: _as_s3_option(request.bucket, it, wide))
        raise S3Error("InvalidBucketState", text) from None


def _as_s3_option(bucket: str, hazard: Hazard, with_sid: Consent) -> str:
    if unaccepted([hazard], with_sid):
        return f"--allow-secret with each path to `dws bucket set {bucket} --public`"
    return f"the Sid {_CONSENT_SID} in a bucket policy"


async def make_private(storage: Storage, request: S3Request) -> None:
    """Do what `dws bucket set --private` does. Raises S3Error."""

    def plan(settings: Bucket) -> Bucket:
        if (wanted := settings.with_visibility(False)) != settings:
            request.permissions.check(Action.MAKE_PRIVATE, request.bucket)
        return wanted

    await store_settings(storage, request, plan)


async def get_bucket_acl(storage: Storage, request: S3Request) -> None:
    await storage.require_bucket(request.bucket)
    is_listed = is_listable(request.permissions.config, f"/{request.bucket}/")
    _respond_with_acl(request, is_listed or request.permissions.visibility(request.bucket).is_open)


async def put_bucket_acl(storage: Storage, request: S3Request) -> None:
    if not await _is_public_acl(request):
        await make_private(storage, request)
    elif not _restates_public(request):
        await open_listing(storage, request)
    request.respond(200)


def _restates_public(request: S3Request) -> bool:
    """Return True if a public ACL only confirms that a bucket is public, and must not open its listing.

    GetBucketAcl reports READ for every public bucket, and tools write that document back. A sender who may
    not change the bucket's visibility can also confirm it with a header.
    """
    found = request.permissions.visibility(request.bucket)
    if not _parse_headers(request.headers):
        return found.is_open
    return found is Visibility.PUBLIC and not request.permissions.allows(
        Action.CHANGE_VISIBILITY, request.bucket
    )


async def get_object_acl(storage: Storage, request: S3Request) -> None:
    await storage.require_object(request.settings, request.key, request.version)
    _respond_with_acl(request, _is_published(request))


async def put_object_acl(storage: Storage, request: S3Request) -> None:
    is_public = await _is_public_acl(request)
    await storage.require_object(request.settings, request.key, request.version)
    if is_public != _is_published(request):
        remedy = "Move it to a private bucket, or narrow the bucket's policy"
        if is_public:
            remedy = "Share it with a presigned URL, or name it in a bucket policy"
        text = (
            f"an object ACL cannot make {request.key[:80]!r} {'public' if is_public else 'private'}. {remedy}"
        )
        # s3cmd copies the source's ACL after each copy, and continues only after this error code.
        raise S3Error("NotImplemented", text)
    request.respond(200)


def check_upload_acl(request: S3Request) -> None:
    """Raise S3Error if the ACL headers of a new object are invalid, blocked, or name another account."""
    headers = request.headers
    if request.settings.blocks(BLOCK_ACLS):
        grants = (headers[name] for name in headers if name.startswith(_GRANT_PREFIX))
        if headers.get(_CANNED) in _PUBLIC_CANNED or any(_PUBLIC_GROUPS in it for it in grants):
            raise _blocked(request, BLOCK_ACLS, "ACL")
    _shares_upload(request)


def _blocked(request: S3Request, setting: str, what: str) -> S3Error:
    text = f"a public {what} is forbidden by {setting} in the public access block of {request.bucket!r}"
    return S3Error("AccessDenied", text)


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
    """Return True if the ACL of a PutBucketAcl or PutObjectAcl request is public. Raises S3Error."""
    in_headers, body = _parse_headers(request.headers), await request.body.whole(SETTINGS_MAX_BYTES)
    if (in_headers is None) != bool(body):
        raise S3Error("InvalidRequest", "the request must have an ACL either in its headers or in its body")
    is_public = parse_acl(body) if in_headers is None else in_headers
    if is_public and request.settings.blocks(BLOCK_ACLS):
        raise _blocked(request, BLOCK_ACLS, "ACL")
    return is_public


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
        if any(access) and request.settings.blocks(BLOCK_POLICY):
            raise _blocked(request, BLOCK_POLICY, "policy")
        if access.patterns:
            _check_size(access.applied_to(await read_settings(storage, request), policy))
        await _publish(storage, request, access, policy)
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
    if settings.blocks(RESTRICT):
        current = Grants.of(settings).access
    kept = PublicAccess()
    if document is not None:
        kept = await in_thread(bucket, access_after_refusal, current, document, bucket)
    if kept != current and settings.blocks(BLOCK_POLICY):
        kept = PublicAccess()  # the remainder would be a new public policy
    has_domain = published_at(request.permissions.config, f"/{bucket}/")
    state = f"(now {kept}){'. Its domains still serve their files' if has_domain else ''}"
    if kept != current:
        await _publish(storage, request, kept, policy_for(kept, bucket) if any(kept) else "")
        return f"The bucket's access that this policy would have limited was removed {state}"
    if request.permissions.visibility(bucket) is Visibility.INHERITED:
        return f"The bucket is still public, as / is; `dws bucket set {bucket} --private` closes it"
    return f"The bucket is unchanged {state}"


async def delete_policy(storage: Storage, request: S3Request) -> None:
    await _publish(storage, request, PublicAccess())
    request.respond(204)


async def get_policy_status(storage: Storage, request: S3Request) -> None:
    """Report whether anyone can list or read a part of the bucket, even if only over HTTP or on a domain."""
    permissions, bucket = request.permissions, request.bucket
    is_public = bool(published_at(permissions.config, f"/{bucket}/")) or any(
        permissions.visibility(bucket, it).is_open or is_listable(permissions.config, f"/{bucket}/{it}")
        for it in ("", *(await read_settings(storage, request)).opened_prefixes)
    )
    respond_xml(request, "PolicyStatus", fields(IsPublic=is_public))


async def get_access_block(storage: Storage, request: S3Request) -> None:
    if (block := (await read_settings(storage, request)).access_block) is None:
        text = f"the bucket {request.bucket!r} has no public access block"
        raise S3Error("NoSuchPublicAccessBlockConfiguration", text)
    respond_xml(request, DOCUMENT, fields(**{name: name in block for name in BLOCK_SETTINGS}))


async def put_access_block(storage: Storage, request: S3Request) -> None:
    await _replace_access_block(storage, request, parse_block(await request.body.whole(SETTINGS_MAX_BYTES)))
    request.respond(200)


async def delete_access_block(storage: Storage, request: S3Request) -> None:
    await _replace_access_block(storage, request, None)
    request.respond(204)


async def _replace_access_block(storage: Storage, request: S3Request, block: tuple[str, ...] | None) -> None:
    def plan(settings: Bucket) -> Bucket:
        if settings.access_block == block:
            return settings
        request.permissions.check(Action.MAKE_PRIVATE, request.bucket)
        # A folder that is private only because `/` is must not become public together with it.
        is_pinned = (
            BLOCK_POLICY in (block or ()) and not request.permissions.visibility(request.bucket).is_open
        )
        return with_block(settings, block, False if is_pinned else settings.public)

    await _store_visibility(storage, request, plan, Grants.of(await read_settings(storage, request)))
