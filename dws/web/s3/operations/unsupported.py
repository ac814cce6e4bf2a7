"""Responses for the S3 features that dws lacks, such as encryption, notifications and replication.

Reading such a setting returns the same response as S3 does when it is unset, so clients can continue.
Changing it returns NotImplemented, so that nobody relies on it.
"""

from typing import Final, NamedTuple

from dws.web.s3.context.request import S3Request
from dws.web.s3.context.responses import respond_xml
from dws.web.s3.context.storage import Storage
from dws.web.s3.wire.errors import S3Error
from dws.web.s3.wire.xml import fields


class Feature(NamedTuple):
    """An S3 feature that dws lacks.

    Attributes:
        subject: The end of the names of its operations in the S3 API reference.
        verbs: The starts of those names, separated by spaces.
        default: The root element and content of the response that means "not configured", if there is one.
        not_set: The error code that means "not configured", if there is one. A DELETE then succeeds.
    """

    subject: str
    verbs: str = "Get Put Delete"
    default: tuple[str, str] | None = None
    not_set: str = ""


_BUCKET_OWNER_PAYS: Final = ("RequestPaymentConfiguration", fields(Payer="BucketOwner"))
#: The features by subresource.
UNSUPPORTED: Final = {
    "accelerate": Feature("BucketAccelerateConfiguration", "Get Put", ("AccelerateConfiguration", "")),
    "analytics": Feature("BucketAnalyticsConfiguration"),
    "encryption": Feature("BucketEncryption", not_set="ServerSideEncryptionConfigurationNotFoundError"),
    "intelligent-tiering": Feature("BucketIntelligentTieringConfiguration"),
    "inventory": Feature("BucketInventoryConfiguration"),
    "logging": Feature("BucketLogging", "Get Put", ("BucketLoggingStatus", "")),
    "metrics": Feature("BucketMetricsConfiguration"),
    "notification": Feature("BucketNotificationConfiguration", "Get Put", ("NotificationConfiguration", "")),
    "ownershipControls": Feature("BucketOwnershipControls", not_set="OwnershipControlsNotFoundError"),
    "publicAccessBlock": Feature("PublicAccessBlock", not_set="NoSuchPublicAccessBlockConfiguration"),
    "replication": Feature("BucketReplication", not_set="ReplicationConfigurationNotFoundError"),
    "requestPayment": Feature("BucketRequestPayment", "Get Put", _BUCKET_OWNER_PAYS),
    "restore": Feature("Object", "Restore"),
    "select": Feature("ObjectContent", "Select"),
    "session": Feature("Session", "Create"),
    "torrent": Feature("ObjectTorrent", "Get"),
    "website": Feature("BucketWebsite", not_set="NoSuchWebsiteConfiguration"),
}


async def respond_unsupported(storage: Storage, request: S3Request, subresource: str) -> None:
    if request.key:
        await storage.require_object(request.settings, request.key, request.version)
    else:
        await storage.require_bucket(request.bucket)
    feature, text = UNSUPPORTED[subresource], f"the S3 feature {subresource!r} is not supported"
    if request.method == "GET" and feature.default and not request.key:
        respond_xml(request, *feature.default)
    elif request.method == "GET" and feature.not_set:
        raise S3Error(feature.not_set, text)
    elif request.method == "DELETE" and feature.not_set:
        request.respond(204)
    else:
        raise S3Error("NotImplemented", text)
