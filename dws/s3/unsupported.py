"""Responses for S3 features that dws lacks, such as ACLs, policies and tags.

Reading such a setting returns the same response as S3 does when it is unset, so clients can continue.
Changing it returns NotImplemented, so that nobody relies on it.
"""

from typing import Final

from dws.s3.errors import S3Error
from dws.s3.request import S3Request
from dws.s3.responses import ACCOUNT, OWNER, respond_xml
from dws.s3.storage import Storage
from dws.s3.xml import element, fields

_GRANT: Final = (
    '<Grant><Grantee xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance" xsi:type="CanonicalUser">'
    f"{ACCOUNT}</Grantee><Permission>FULL_CONTROL</Permission></Grant>"
)
_ACL: Final = ("AccessControlPolicy", OWNER + element("AccessControlList", _GRANT))
#: Subresource → the root element and content of its default response.
_OBJECT_DEFAULTS: Final = {"acl": _ACL, "tagging": ("Tagging", element("TagSet"))}
_BUCKET_DEFAULTS: Final = {
    "accelerate": ("AccelerateConfiguration", ""),
    "acl": _ACL,
    "location": ("LocationConstraint", ""),
    "logging": ("BucketLoggingStatus", ""),
    "notification": ("NotificationConfiguration", ""),
    "requestPayment": ("RequestPaymentConfiguration", fields(Payer="BucketOwner")),
}
#: Subresource → the error code that means "not configured".
_NOT_SET: Final = {
    "cors": "NoSuchCORSConfiguration",
    "encryption": "ServerSideEncryptionConfigurationNotFoundError",
    "ownershipControls": "OwnershipControlsNotFoundError",
    "policy": "NoSuchBucketPolicy",
    "policyStatus": "NoSuchBucketPolicy",
    "publicAccessBlock": "NoSuchPublicAccessBlockConfiguration",
    "replication": "ReplicationConfigurationNotFoundError",
    "tagging": "NoSuchTagSet",
    "website": "NoSuchWebsiteConfiguration",
}
UNSUPPORTED: Final = frozenset({
    *_BUCKET_DEFAULTS, *_NOT_SET, "analytics", "attributes", "intelligent-tiering", "inventory", "metrics",
    "restore", "select", "session", "torrent",
})  # fmt: skip


async def respond_unsupported(storage: Storage, request: S3Request, subresource: str) -> None:
    if request.key:
        await storage.require_object(request.settings, request.key, request.version)
    else:
        await storage.require_bucket(request.bucket)
    defaults = _OBJECT_DEFAULTS if request.key else _BUCKET_DEFAULTS
    text = f"the S3 feature {subresource[:40]!r} is not supported"
    if request.method == "GET" and subresource in defaults:
        respond_xml(request, *defaults[subresource])
    elif request.method == "GET" and subresource in _NOT_SET:
        raise S3Error(_NOT_SET[subresource], text)
    elif request.method == "DELETE" and subresource in _NOT_SET:
        request.respond(204)
    else:
        raise S3Error("NotImplemented", text)
