"""Checks that an operation implements everything that a request asks for.

A query parameter that S3 and MinIO do not define, such as a cache buster, is ignored. The exception is a
write that a newer S3 may take for another operation: `DELETE /bucket/key?new` must not delete the object. An
unknown precondition is refused, because it may be all that protects an object.
"""

from collections.abc import Collection, Iterable, Mapping
from typing import Final

from dws.protocol.s3.checksums import CHECKSUM_PREFIX
from dws.web.s3.context.request import S3Request
from dws.web.s3.operations.unsupported import UNSUPPORTED
from dws.web.s3.wire.checksums import checksum_fields
from dws.web.s3.wire.errors import S3Error
from dws.web.s3.wire.upload_checks import OBJECT_SIZE
from dws.web.s3.wire.xml import OWNER_ID
from dws.web.server.headers import READS

#: The parameters that make a GET of an object another operation.
READ_SELECTORS: Final = frozenset({
    "acl", "annotation", "annotationName", "attributes", "lambdaArn", "legal-hold", "part", "partNumber",
    "retention", "tagging", "torrent", "uploadId",
})  # fmt: skip
#: All parameters that select an operation in S3's API model or in MinIO's router.
_SELECTORS: Final = READ_SELECTORS | {
    *UNSUPPORTED, "abac", "cors", "default-storage-class", "delete", "events", "lifecycle", "list-type",
    "location", "max-directory-buckets", "metadataAnnotationTable", "metadataConfiguration",
    "metadataInventoryTable", "metadataJournalTable", "metadataTable", "object-lock", "policy",
    "policyStatus", "renameObject", "replication-check", "replication-metrics", "replication-reset",
    "replication-reset-status", "select-type", "uploads", "versioning", "versions",
}  # fmt: skip
_LOWERCASE_SELECTORS: Final = frozenset(map(str.lower, {*_SELECTORS, "versionId"}))
#: `x-id`, signature parameters, S3's custom log parameters, and headers that SDKs move into presigned URLs.
_NOT_SUBRESOURCES: Final = (
    "x-",
    "if-",
    "content-",
    "cache-control",
    "expires",
    "awsaccesskeyid",
    "signature",
)
_CONDITION_PREFIXES: Final = ("if-", "x-amz-if-", "x-amz-copy-source-if-")
#: These are not named like conditions, but a write that ignores them stores the wrong bytes.
_CONSTRAINTS: Final = frozenset({OBJECT_SIZE, "content-range", "x-amz-copy-source-range"})
_EXPECTED_OWNERS: Final = ("x-amz-expected-bucket-owner", "x-amz-source-expected-bucket-owner")
#: The modules that read these families of `x-amz-*` headers check their names.
_FAMILIES: Final = ("meta-", "checksum-", "grant-", "object-lock-", "if-", "copy-source-if-")
_APPLIED: Final = (
    "acl", "bypass-governance-retention", "copy-source", "copy-source-range", "expected-bucket-owner",
    "metadata-directive", "mp-object-size", "object-annotation-directive", "sdk-checksum-algorithm",
    "source-expected-bucket-owner", "storage-class", "tagging", "tagging-directive",
    "website-redirect-location",
)  # fmt: skip
#: These describe the signature, the framing of the body or the client. They ask nothing of the object.
_ABOUT_REQUEST: Final = (
    "algorithm", "api-version", "content-sha256", "credential", "date", "decoded-content-length", "expires",
    "request-payer", "security-token", "signature", "signedheaders", "te", "trailer", "user-agent",
)  # fmt: skip
#: These have a meaning only in a response. Tools such as s3cmd send them back when they copy an object.
_ECHOED: Final = (
    "bucket-region", "expiration", "id-2", "mp-parts-count", "replication-status", "request-id", "restore",
    "tagging-count", "version-id",
)  # fmt: skip
_KNOWN: Final = frozenset({*_APPLIED, *_ABOUT_REQUEST, *_ECHOED})


def unknown_parameter(query: Mapping[str, str], parameters: Collection[str], method: str = "DELETE") -> str:
    """Return the first query parameter that an S3 operation neither accepts nor may safely ignore, or ""."""
    for name, value in query.items():
        if name not in parameters and name != "versionId" and _may_select_operation(name, value, method):
            return name
    return ""


def _may_select_operation(name: str, value: str, method: str) -> bool:
    if method in READS:
        return name in _SELECTORS
    if not name[:1].isalpha() or name.lower().startswith(_NOT_SUBRESOURCES):
        return False
    # A subresource has no value. In a DELETE, any option may limit what is deleted, as versionId does.
    return not value or method == "DELETE" or name.lower() in _LOWERCASE_SELECTORS


def check_conditions(request: S3Request, enforced: Collection[str]) -> None:
    """Raise S3Error if the request has a precondition or a write option that its operation would ignore.

    Args:
        enforced: The headers that the operation enforces. CHECKSUM_PREFIX stands for all checksums.
    """
    headers = request.headers
    for name in headers:
        if name in _EXPECTED_OWNERS and headers[name] != OWNER_ID:
            raise S3Error("AccessDenied", f"{name} does not match: the owner of every bucket is {OWNER_ID!r}")
        if name.startswith(_CONDITION_PREFIXES) or name in _CONSTRAINTS:
            if name not in enforced:
                raise _not_supported(name)
            # Repeated lines of an ETag list are joined. Any other condition has a single value.
            if not name.endswith("-match") and len(request.exchange.headers.get_all(name)) > 1:
                raise S3Error("InvalidArgument", f"the request has more than one {name} header")
    is_upload = bool(request.key) and request.method in ("PUT", "POST")
    if is_upload and (unknown := _unknown_header(headers)):
        raise _not_supported(unknown)
    if is_upload and CHECKSUM_PREFIX not in enforced and (checksums := checksum_fields(headers)):
        raise _not_supported(checksums[0])


def _not_supported(header: str) -> S3Error:
    return S3Error("NotImplemented", f"the header {header[:80]} is not supported for this operation")


def _unknown_header(names: Iterable[str]) -> str:
    """Return the first `x-amz-*` header that a write must refuse, or "".

    A client must never rely on a feature that dws lacks, such as encryption or one that S3 adds later. The
    fields of a form and the parameters of a presigned URL count as headers.
    """
    for name in names:
        rest = name.removeprefix("x-amz-")
        if rest != name and rest not in _KNOWN and not rest.startswith(_FAMILIES):
            return name
    return ""
