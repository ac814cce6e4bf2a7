"""Verification of the size and checksums that a CompleteMultipartUpload request states.

No object data is read. Each part's checksum was verified and stored when the part was uploaded, and the
checksum of the whole object is derived from those. A checksum that cannot be derived is refused.
"""

from base64 import b64decode, b64encode
from collections.abc import Mapping, Sequence
from typing import Final

from awscrt import checksums

from dws.messages import Record
from dws.s3.arguments import parse_uint
from dws.s3.checksums import CHECKSUM_PREFIX, checksum_fields, digest_of
from dws.s3.errors import S3Error

OBJECT_SIZE: Final = "x-amz-mp-object-size"
_TYPE: Final = f"{CHECKSUM_PREFIX}type"
#: Header → the function that computes the CRC of two joined parts from their CRCs and the second one's size.
_COMBINE: Final = {
    f"{CHECKSUM_PREFIX}crc32": checksums.combine_crc32,
    f"{CHECKSUM_PREFIX}crc32c": checksums.combine_crc32c,
    f"{CHECKSUM_PREFIX}crc64nvme": checksums.combine_crc64nvme,
}


def stated_values(headers: Mapping[str, str]) -> dict[str, str]:
    """Return the object size and checksum headers of an S3 CompleteMultipartUpload request."""
    return {name: headers[name] for name in (OBJECT_SIZE, *checksum_fields(headers)) if name in headers}


def check_object(headers: Mapping[str, str], parts: Sequence[Record]) -> None:
    """Raise S3Error unless a multipart upload's parts add up to the size and checksums in the headers."""
    size = sum(part.size for part in parts)
    if OBJECT_SIZE in headers and parse_uint(OBJECT_SIZE, headers[OBJECT_SIZE]) != size:
        raise S3Error("InvalidRequest", f"{OBJECT_SIZE} does not match the parts, which have {size:,} bytes")
    for name in checksum_fields(headers):
        if headers[name] not in _valid_checksums(name, headers.get(_TYPE, "").upper(), parts):
            raise S3Error("BadDigest", f"the {name} header does not match the uploaded parts")


def _valid_checksums(name: str, checksum_type: str, parts: Sequence[Record]) -> list[str]:
    """Return the acceptable values of a multipart object's checksum header, computed from its parts."""
    if checksum_type not in ("", "COMPOSITE", "FULL_OBJECT"):
        raise S3Error("InvalidRequest", f"{_TYPE} must be COMPOSITE or FULL_OBJECT")
    if checksum_type == "FULL_OBJECT" and name not in _COMBINE:
        raise S3Error("InvalidRequest", f"{name} cannot be a FULL_OBJECT checksum: use a CRC")
    stored = [part.extra.get(name, "") for part in parts]
    if not all(stored):
        raise S3Error("InvalidRequest", f"{name} cannot be verified: upload every part with this checksum")
    digests = [b64decode(value) for value in stored]
    # Many clients omit the checksum type, and then both COMPOSITE and FULL_OBJECT values are accepted.
    valid = []
    if checksum_type != "FULL_OBJECT":
        composite = b64encode(digest_of(name, b"".join(digests))).decode()
        valid += [composite, f"{composite}-{len(parts)}"]
    if checksum_type != "COMPOSITE" and name in _COMBINE:
        crc = 0
        for part, digest in zip(parts, digests, strict=True):
            crc = _COMBINE[name](crc, int.from_bytes(digest), part.size)
        valid.append(b64encode(crc.to_bytes(len(digests[0]))).decode())
    return valid
