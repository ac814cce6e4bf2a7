"""The checksum algorithms of S3, and the metadata keys under which an object's checksums are stored."""

import hashlib
from collections.abc import Callable
from functools import partial
from typing import Any, Final, Protocol

ETAG: Final = "etag"
CHECKSUM_PREFIX: Final = "x-amz-checksum-"


class Hash(Protocol):
    @property
    def digest_size(self) -> int: ...
    def update(self, data: bytes | memoryview, /) -> None: ...
    def digest(self) -> bytes: ...


class Crc:
    """A CRC function with the interface of a hash object."""

    def __init__(self, extend: Callable[[Any, int], int], digest_size: int) -> None:
        self.digest_size = digest_size
        self._extend = extend
        self._value = 0

    def update(self, data: bytes | memoryview) -> None:
        self._value = self._extend(data, self._value)

    def digest(self) -> bytes:
        return self._value.to_bytes(self.digest_size)


def _aws_crc(algorithm: str, digest_size: int) -> Crc:
    from awscrt import checksums  # It is slow to load, and is installed only on Linux.

    return Crc(getattr(checksums, algorithm), digest_size)


ALGORITHMS: Final[dict[str, Callable[[], Hash]]] = {
    "crc32": partial(_aws_crc, "crc32", 4),
    "crc32c": partial(_aws_crc, "crc32c", 4),
    "crc64nvme": partial(_aws_crc, "crc64nvme", 8),
    "md5": partial(hashlib.md5, usedforsecurity=False),
    "sha1": hashlib.sha1,
    "sha256": hashlib.sha256,
    "sha512": hashlib.sha512,
}

CHECKSUM_NAMES: Final = tuple(CHECKSUM_PREFIX + algorithm for algorithm in ALGORITHMS)
