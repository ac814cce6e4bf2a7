"""Checks that an operation implements everything that a request asks for.

An unknown query parameter may be a subresource, which would make the request a different operation. An
unknown precondition may be all that protects an object. Both are refused before the operation starts.
"""

from collections.abc import Collection, Mapping
from typing import Final

from dws.web.s3.context.request import S3Request
from dws.web.s3.context.responses import OWNER_ID
from dws.web.s3.wire.checksums import CHECKSUM_PREFIX, checksum_fields
from dws.web.s3.wire.errors import S3Error
from dws.web.s3.wire.upload_checks import OBJECT_SIZE
from dws.web.s3.wire.write_headers import unknown_header

#: In the parameters of an operation: any parameter with a value is ignored, such as a cache buster.
ANY_WITH_VALUE: Final = "*"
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


def unknown_parameter(query: Mapping[str, str], parameters: Collection[str]) -> str:
    """Return the first query parameter that an S3 operation neither accepts nor may safely ignore, or ""."""
    for name, value in query.items():
        is_known = name in parameters or name in ("", "versionId") or (value and ANY_WITH_VALUE in parameters)
        if not is_known and not name.lower().startswith(_NOT_SUBRESOURCES):
            return name
    return ""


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
    if is_upload and (unknown := unknown_header(headers)):
        raise _not_supported(unknown)
    if is_upload and CHECKSUM_PREFIX not in enforced and (checksums := checksum_fields(headers)):
        raise _not_supported(checksums[0])


def _not_supported(header: str) -> S3Error:
    return S3Error("NotImplemented", f"the header {header[:80]} is not supported for this operation")
