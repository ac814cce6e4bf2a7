"""The right that an S3 request needs besides its grant. The table follows the handlers of MinIO."""

from typing import Final

from dws.tenancy.records.restrictions import Right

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


def needed_right(method: str, target: str, subresource: str, has_version: bool) -> Right | None:
    right = _RIGHTS.get((method, target, subresource))
    return Right.GET_VERSION_ATTRIBUTES if right is Right.GET_ATTRIBUTES and has_version else right
