"""Asks the access policy about S3 buckets and keys, and turns its denials into S3 errors."""

from typing import Final

from msgspec import Struct

from dws.access.policy import Denial, Reason, decide, decide_for_any, decide_grant, decide_right, is_owner
from dws.access.principal import Action, Principal
from dws.access.visibility import Visibility, visibility
from dws.tenancy.config import ClusterConfig
from dws.tenancy.records import Bucket
from dws.tenancy.records.restrictions import Right
from dws.web.s3.wire.errors import S3Error

NOT_SIGNED: Final = (
    "the request is not signed. Without a signature, you can only read public objects, and list what a bucket"
    " policy or ACL lets everyone list. Create an access key with `dws access-key create`; a cluster without"
    " authentication keys accepts any access key"
)
WRITE_NOT_SIGNED: Final = (
    "the request is not signed, and dws allows no anonymous writes. Create an access key with `dws access-key"
    " create NAME --objects /BUCKET/`, and give browsers a presigned URL; a cluster without authentication"
    " keys accepts any access key"
)
#: The right that a request needs besides its grant. The table follows the handlers of MinIO.
_RIGHTS: Final = {
    ("GET", "object", "tagging"): Right.GET_TAGS,
    ("PUT", "object", "tagging"): Right.PUT_TAGS,
    ("DELETE", "object", "tagging"): Right.DELETE_TAGS,
    ("GET", "object", "attributes"): Right.GET_ATTRIBUTES,
    ("GET", "object", "retention"): Right.GET_RETENTION,
    ("GET", "object", "legal-hold"): Right.GET_LEGAL_HOLD,
    ("GET", "object", "uploadId"): Right.LIST_PARTS,
    ("DELETE", "object", "uploadId"): Right.ABORT_UPLOAD,
    ("GET", "object", "acl"): Right.GET_POLICY,
    ("PUT", "object", "acl"): Right.PUT_POLICY,
    ("GET", "bucket", "uploads"): Right.LIST_UPLOADS,
    ("GET", "bucket", "location"): Right.GET_LOCATION,
    ("GET", "bucket", "acl"): Right.GET_POLICY,
    ("GET", "bucket", "policy"): Right.GET_POLICY,
    ("GET", "bucket", "policyStatus"): Right.GET_POLICY_STATUS,
    ("GET", "bucket", "cors"): Right.GET_CORS,
    ("PUT", "bucket", "cors"): Right.PUT_CORS,
    ("DELETE", "bucket", "cors"): Right.DELETE_CORS,
    ("GET", "bucket", "tagging"): Right.GET_BUCKET_TAGS,
    ("GET", "bucket", "versioning"): Right.GET_VERSIONING,
    ("GET", "bucket", "lifecycle"): Right.GET_LIFECYCLE,
    ("GET", "bucket", "object-lock"): Right.GET_LOCK_SETTINGS,
}


class Permissions(Struct, frozen=True):
    """The sender of one S3 request, and the cluster's configuration when the request began."""

    config: ClusterConfig
    principal: Principal

    def settings_of(self, bucket: str) -> Bucket:
        """Return a bucket's settings, or empty ones if it has none."""
        return self.config.bucket(bucket) or Bucket(bucket)

    def visibility(self, bucket: str, key: str = "") -> Visibility:
        return visibility(self.config, f"/{bucket}/{key}")

    def owns(self, bucket: str) -> bool:
        """Return True if the sender's credential was issued for this very bucket, which may be removed."""
        return is_owner(self.principal, self.config.buckets.get(bucket) or Bucket(bucket))

    def allows(self, action: Action, bucket: str, key: str = "") -> bool:
        return not decide(self.principal, action, f"/{bucket}/{key}", self.config)

    def allows_part_of(self, bucket: str, action: Action = Action.READ) -> bool:
        """Return True if the action is granted for at least some objects of the bucket."""
        return not decide_for_any(self.principal, action, bucket, self.config)

    def has_right(self, right: Right, name: str) -> bool:
        return not decide_right(self.principal, right, name)

    def check_right(self, right: Right, bucket: str, key: str) -> None:
        enforce(decide_right(self.principal, right, f"/{bucket}/{key}"))

    def check_part_of(self, action: Action, bucket: str) -> None:
        enforce(decide_for_any(self.principal, action, bucket, self.config))

    def check_grant(self, action: Action, bucket: str) -> None:
        enforce(decide_grant(self.principal, action, f"/{bucket}/", self.config))

    def check(self, action: Action, bucket: str, key: str = "", settings: Bucket | None = None) -> None:
        """Raise S3Error if the action is denied. `settings` replaces the bucket's settings in `config`."""
        enforce(decide(self.principal, action, f"/{bucket}/{key}", self.config, bucket=settings))


def enforce(denial: Denial | None) -> None:
    if denial is None:
        return
    if denial.reason is Reason.NO_CREDENTIAL:
        raise S3Error("AccessDenied", NOT_SIGNED, reason=f"the request is not signed, and {denial.text}")
    raise S3Error("AccessDenied", denial.text, reason=denial.logged)


def needed_right(method: str, target: str, subresource: str, has_version: bool) -> Right | None:
    right = _RIGHTS.get((method, target, subresource))
    return Right.GET_VERSION_ATTRIBUTES if right is Right.GET_ATTRIBUTES and has_version else right
