"""A set of hashes that takes about 12 bytes per member, where a `set` takes about 100."""

from collections import defaultdict
from collections.abc import Iterable
from typing import Final

_BUCKET_BYTES: Final = 2
_COMPARED_BYTES: Final = 12


class DigestSet:
    """A set of cryptographic hashes of at least 12 bytes.

    A member is always found. Only the first 12 bytes are compared, so among a billion members, another hash
    is mistaken for one with a probability below 10^-18.
    """

    def __init__(self, digests: Iterable[bytes] = ()) -> None:
        self._buckets: defaultdict[bytes, bytearray] = defaultdict(bytearray)
        for digest in digests:
            self.add(digest)

    def add(self, digest: bytes) -> bool:
        """Add a hash, and return True if it is new."""
        bucket, rest = self._buckets[digest[:_BUCKET_BYTES]], digest[_BUCKET_BYTES:_COMPARED_BYTES]
        if rest in bucket:
            return False
        bucket += rest
        return True

    def __contains__(self, digest: bytes) -> bool:
        return digest[_BUCKET_BYTES:_COMPARED_BYTES] in self._buckets.get(digest[:_BUCKET_BYTES], b"")
