"""How S3 providers differ from MinIO, as rules and faults for the proxy. No test contacts a provider.

The sources are botocore's model of S3, R2's "Error codes", Ceph's rgw_common.cc, and responses of Backblaze
and Google that their users have published.
"""

from tests.backup.s3_proxy import error

DENIED = error(403, "AccessDenied", "Access Denied")
ARCHIVED = error(403, "InvalidObjectState")
DOWNLOAD_CAP = error(
    403, "AccessDenied", "Cannot download file, download bandwidth or transaction (Class B) cap exceeded."
)
TRANSACTION_CAP = error(403, "AccessDenied", "Transaction cap exceeded")
VERSIONED = 200, "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
_GOOGLE_RULE = "<Rule><Action><Delete/></Action><Condition><IsLive>false</IsLive></Condition></Rule>"
_GOOGLE = {
    "object-lock": error(404, "ObjectLockConfigurationNotFound"),
    r"\?delete": error(400, "NotImplemented"),
    "lifecycle": (200, f"<LifecycleConfiguration>{_GOOGLE_RULE}</LifecycleConfiguration>"),
}

#: The proxy's rules for a working bucket, and the expected `lock` and `space` of its report.
BUCKETS = {
    "AWS with the least permissions": ({"versioning|lifecycle": DENIED}, "off", "unknown"),
    "B2": ({"versioning": VERSIONED}, "off", "never"),
    "Ceph": ({"object-lock": error(404, "ObjectLockConfigurationNotFoundError")}, "off", "freed"),
    "GCS": (_GOOGLE, "off", "freed"),
    "GCS with versioning": (_GOOGLE | {"versioning": VERSIONED}, "off", "rules-unknown"),
    "older GCS": ({r"object-lock|\?delete": error(400, "InvalidArgument")}, "unknown", "freed"),
    "R2": ({"object-lock|versioning": error(501, "NotImplemented")}, "off", "freed"),
    "R2 with an object token": ({"object-lock|versioning|lifecycle": DENIED}, "unknown", "unknown"),
}

#: The provider, the operation, the response, and a part of the expected message.
REFUSALS = (
    ("AWS", "get", ARCHIVED, "archived"),
    ("AWS", "put", DENIED, "s3:PutObject"),
    ("AWS", "list", DENIED, "s3:ListBucket"),
    ("AWS", "list", error(403, "AllAccessDisabled"), "suspended"),
    ("B2", "get", DOWNLOAD_CAP, "cap on downloads"),
    ("B2", "list", TRANSACTION_CAP, "cap on requests"),
    ("B2", "put", TRANSACTION_CAP, "cap on requests"),
    ("B2", "put", error(403, "AccessDenied", "storage cap exceeded"), "store is full"),
    ("Ceph", "put", error(403, "QuotaExceeded"), "store is full"),
    ("Ceph", "put", error(503, "SlowDown"), "3 attempts.*throttling"),
    ("Ceph", "get", error(403, "UserSuspended"), "suspended"),
    ("Garage", "put", error(403, "AccessDenied", "Forbidden: Bucket size quota is reached"), "store is full"),
    ("GCS", "put", error(403, "RetentionPolicyNotMet"), "retention policy"),
    ("MinIO", "put", error(507, "XMinioStorageFull"), "store is full"),
    ("R2", "put", error(429, "TooManyRequests"), "3 attempts.*throttling"),
    ("R2", "put", error(400, "ClientDisconnect"), "3 attempts.*broke"),
    ("R2", "list", error(403, "NotEntitled"), "subscription"),
    ("R2", "delete", error(403, "ObjectLockedByBucketPolicy"), "retention policy"),
)
