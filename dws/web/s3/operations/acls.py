"""S3 access control lists (ACLs).

dws stores no ACLs. The bucket ACLs `private` and `public-read` set the bucket's visibility. An object is as
visible as its bucket makes it, so PutObjectAcl may ask for nothing more. As in MinIO, an upload may: many
applications send `public-read` by default, even with private data. `dws doctor` reports such uploads.
"""

from collections.abc import Mapping
from typing import Final
from xml.etree.ElementTree import Element

from dws.access.principal import Action
from dws.access.public_access import PublicAccess
from dws.access.visibility import Visibility
from dws.protocol.names import IGNORED_ACLS
from dws.protocol.temporary_pages import UPLOAD_KEY
from dws.web.base.auth.timestamps import Timestamps
from dws.web.s3.context.request import S3Request
from dws.web.s3.context.responses import ACCOUNT, OWNER, respond_xml
from dws.web.s3.context.storage import Storage
from dws.web.s3.operations.visibility import PUBLIC_READ, make_private, publish
from dws.web.s3.wire.errors import S3Error
from dws.web.s3.wire.xml import OWNER_ID, SETTINGS_MAX_BYTES, children, element, fields, parse_document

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


async def get_bucket_acl(storage: Storage, request: S3Request) -> None:
    await storage.require_bucket(request.bucket)
    _respond(request, request.permissions.visibility(request.bucket).is_open)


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
    _respond(request, _is_published(request))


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


def _respond(request: S3Request, is_public: bool) -> None:
    grants = _grant_xml("CanonicalUser", ACCOUNT, "FULL_CONTROL")
    if is_public:
        grants += _grant_xml("Group", fields(URI=_ALL_USERS), "READ")
    respond_xml(request, "AccessControlPolicy", OWNER, element("AccessControlList", grants))


def _grant_xml(kind: str, grantee: str, permission: str) -> str:
    opening = f'<Grantee xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance" xsi:type="{kind}">'
    return element("Grant", opening, grantee, "</Grantee>", fields(Permission=permission))
