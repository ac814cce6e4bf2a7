"""Verification of the size and checksums that a CompleteMultipartUpload request states.

No object data is read. Each part's checksum was verified and stored when the part was uploaded, and the
checksum of the whole object is derived from those. A checksum that cannot be derived is refused.
"""

from base64 import b64decode, b64encode
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Final

from dws.messages import Record
from dws.s3.arguments import whole_number
from dws.s3.checksums import CHECKSUM_PREFIX, checksum_fields, digest_of
from dws.s3.errors import S3Error

OBJECT_SIZE: Final = "x-amz-mp-object-size"
_TYPE: Final = f"{CHECKSUM_PREFIX}type"
#: Header → the polynomial of its CRC, bit-reversed.
_POLYNOMIALS: Final = {
    f"{CHECKSUM_PREFIX}crc32": 0xEDB88320,
    f"{CHECKSUM_PREFIX}crc32c": 0x82F63B78,
    f"{CHECKSUM_PREFIX}crc64nvme": 0x9A6C9329AC4BC9B5,
}


def stated_values(headers: Mapping[str, str]) -> dict[str, str]:
    """Return the headers that `check_object` verifies."""
    return {name: headers[name] for name in (OBJECT_SIZE, *checksum_fields(headers)) if name in headers}


def check_object(headers: Mapping[str, str], parts: Sequence[Record]) -> None:
    """Raise S3Error unless the joined parts have the size and the checksums that the headers state."""
    size = sum(part.size for part in parts)
    if OBJECT_SIZE in headers and whole_number(OBJECT_SIZE, headers[OBJECT_SIZE]) != size:
        raise S3Error("InvalidRequest", f"{OBJECT_SIZE} does not match the parts, which have {size:,} bytes")
    for name in checksum_fields(headers):
        if headers[name] not in _valid_checksums(name, headers.get(_TYPE, "").upper(), parts):
            raise S3Error("BadDigest", f"the parts do not match the {name} of the whole object")


def _valid_checksums(name: str, checksum_type: str, parts: Sequence[Record]) -> list[str]:
    """Return the correct values of a checksum header. Many clients omit the type, so both are accepted."""
    if checksum_type not in ("", "COMPOSITE", "FULL_OBJECT"):
        raise S3Error("InvalidRequest", f"{_TYPE} must be COMPOSITE or FULL_OBJECT")
    if checksum_type == "FULL_OBJECT" and name not in _POLYNOMIALS:
        raise S3Error("InvalidRequest", f"{name} cannot be a FULL_OBJECT checksum: use a CRC")
    stored = [part.extra.get(name, "") for part in parts]
    if not all(stored):
        raise S3Error("InvalidRequest", f"{name} cannot be verified: upload every part with this checksum")
    digests = [b64decode(value) for value in stored]
    valid = []
    if checksum_type != "FULL_OBJECT":
        composite = b64encode(digest_of(name, b"".join(digests))).decode()
        valid += [composite, f"{composite}-{len(parts)}"]
    if checksum_type != "COMPOSITE" and name in _POLYNOMIALS:
        polynomial, crc = _POLYNOMIALS[name], 0
        for part, digest in zip(parts, digests, strict=True):
            crc = _multiply(crc, _shift(part.size, polynomial), polynomial) ^ int.from_bytes(digest)
        valid.append(b64encode(crc.to_bytes(len(digests[0]))).decode())
    return valid


# CRCs are combined as in zlib's crc32_combine: crc(A + B) = crc(A) * x^(8 * len(B)) + crc(B), modulo the
# polynomial. The highest bit of a number is the coefficient of x^0.


def _multiply(first: int, second: int, polynomial: int) -> int:
    product = 0
    for bit in reversed(range(polynomial.bit_length())):
        if first >> bit & 1:
            product ^= second
        second = (second >> 1) ^ (polynomial if second & 1 else 0)
    return product


@lru_cache(1_024)
def _shift(size_bytes: int, polynomial: int) -> int:
    """Return x^(8 * size_bytes) modulo the polynomial."""
    if size_bytes <= 1:
        return 1 << (polynomial.bit_length() - 1 - 8 * size_bytes)
    half = _shift(size_bytes // 2, polynomial)
    square = _multiply(half, half, polynomial)
    return _multiply(square, _shift(1, polynomial), polynomial) if size_bytes % 2 else square
