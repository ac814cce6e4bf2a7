"""The checksum of a multipart object, and the verification of what a CompleteMultipartUpload request states.

No object data is read. Each part's checksum was verified and stored when the part was uploaded, and the
checksum of the whole object is derived from those. A checksum that cannot be derived is refused.
"""

from base64 import b64decode, b64encode
from collections.abc import Mapping, Sequence
from typing import Final

from awscrt import checksums

from dws.protocol.messages import Record
from dws.protocol.s3.checksums import CHECKSUM_PREFIX
from dws.web.s3.wire.arguments import parse_uint
from dws.web.s3.wire.checksums import (
    CHECKSUM_ALGORITHM,
    CHECKSUM_TYPE,
    COMPOSITE,
    FULL_OBJECT,
    asked_checksum,
    checksum_fields,
    digest_of,
)
from dws.web.s3.wire.errors import S3Error

OBJECT_SIZE: Final = "x-amz-mp-object-size"
_CRC64: Final = f"{CHECKSUM_PREFIX}crc64nvme"
#: Header → the function that computes the CRC of two joined parts from their CRCs and the second one's size.
_COMBINE: Final = {
    f"{CHECKSUM_PREFIX}crc32": checksums.combine_crc32,
    f"{CHECKSUM_PREFIX}crc32c": checksums.combine_crc32c,
    _CRC64: checksums.combine_crc64nvme,
}


def declared_checksum(headers: Mapping[str, str]) -> dict[str, str]:
    """Return the headers that declare a multipart upload's checksum algorithm and type. Raises S3Error."""
    name, checksum_type = asked_checksum(headers), _type_in(headers)
    if not name:
        if checksum_type:
            raise S3Error("InvalidRequest", f"{CHECKSUM_TYPE} requires {CHECKSUM_ALGORITHM}")
        return {}
    checksum_type = checksum_type or (FULL_OBJECT if name == _CRC64 else COMPOSITE)
    _check_type(name, checksum_type)
    return {CHECKSUM_ALGORITHM: name.removeprefix(CHECKSUM_PREFIX).upper(), CHECKSUM_TYPE: checksum_type}


def stated_values(headers: Mapping[str, str]) -> dict[str, str]:
    """Return the object size and checksum headers of an S3 CompleteMultipartUpload request."""
    return {name: headers[name] for name in (OBJECT_SIZE, *checksum_fields(headers)) if name in headers}


def check_object(
    headers: Mapping[str, str], parts: Sequence[Record], declared: Mapping[str, str]
) -> dict[str, str]:
    """Raise S3Error unless a multipart upload's parts add up to the size and checksums in the headers.

    Return the checksum header to store with the object, if any. `declared` is from `declared_checksum`.
    """
    size = sum(part.size for part in parts)
    if OBJECT_SIZE in headers and parse_uint(OBJECT_SIZE, headers[OBJECT_SIZE]) != size:
        raise S3Error("InvalidRequest", f"{OBJECT_SIZE} does not match the parts, which have {size:,} bytes")
    stated_type, declared_type = _type_in(headers), _type_in(declared)
    if stated_type and declared_type and stated_type != declared_type:
        raise S3Error(
            "BadDigest", f"{CHECKSUM_TYPE} differs from that of the upload, which is {declared_type}"
        )
    verified = [
        (name, _verified(name, headers[name], stated_type, parts)) for name in checksum_fields(headers)
    ]
    # A gateway that has not been upgraded yet may have stored a part without the declared checksum.
    if (name := asked_checksum(declared)) and all(name in part.extra for part in parts):
        return {name: _checksum_of(name, declared_type, parts)}
    return dict(verified[:1])


def _verified(name: str, stated: str, checksum_type: str, parts: Sequence[Record]) -> str:
    """Return a stated checksum in the form in which it is stored. Raises S3Error if it is wrong."""
    _check_type(name, checksum_type)
    if not all(name in part.extra for part in parts):
        raise S3Error("InvalidRequest", f"{name} cannot be verified: upload every part with this checksum")
    # Many clients omit the checksum type, and then a value of either type is accepted.
    for each in [checksum_type] if checksum_type else [COMPOSITE] + [FULL_OBJECT] * (name in _COMBINE):
        if stated in (computed := _checksum_of(name, each, parts), computed.partition("-")[0]):
            return computed
    raise S3Error("BadDigest", f"the {name} header does not match the uploaded parts")


def _checksum_of(name: str, checksum_type: str, parts: Sequence[Record]) -> str:
    digests = [b64decode(part.extra[name]) for part in parts]
    if checksum_type == COMPOSITE:
        return f"{b64encode(digest_of(name, b''.join(digests))).decode()}-{len(parts)}"
    crc = 0
    for part, digest in zip(parts, digests, strict=True):
        crc = _COMBINE[name](crc, int.from_bytes(digest), part.size)
    return b64encode(crc.to_bytes(len(digests[0]))).decode()


def _type_in(headers: Mapping[str, str]) -> str:
    if (checksum_type := headers.get(CHECKSUM_TYPE, "").upper()) not in ("", COMPOSITE, FULL_OBJECT):
        raise S3Error("InvalidRequest", f"{CHECKSUM_TYPE} must be {COMPOSITE} or {FULL_OBJECT}")
    return checksum_type


def _check_type(name: str, checksum_type: str) -> None:
    if checksum_type == FULL_OBJECT and name not in _COMBINE:
        raise S3Error("InvalidRequest", f"{name} cannot be a {FULL_OBJECT} checksum: use a CRC")
