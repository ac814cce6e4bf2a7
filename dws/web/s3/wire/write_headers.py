"""The `x-amz-*` headers that a PUT or POST request for an object may have.

Any other one is refused, so that a client never relies on a feature that dws lacks, such as encryption or one
that S3 adds later. The fields of a form and the parameters of a presigned URL count as headers.
"""

from collections.abc import Iterable
from typing import Final

_PREFIX: Final = "x-amz-"
#: The modules that read these families of headers check their names.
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


def unknown_header(names: Iterable[str]) -> str:
    """Return the first `x-amz-*` header that a write must refuse, or ""."""
    for name in names:
        rest = name.removeprefix(_PREFIX)
        if rest != name and rest not in _KNOWN and not rest.startswith(_FAMILIES):
            return name
    return ""
