"""The digests of a page whose content arrives in pieces."""

from blake3 import blake3

from dws.protocol.limits import CHUNK_BYTES


class PageHash:
    """Computes the digest of a page and those of its chunks. A page of one chunk is hashed only once."""

    def __init__(self) -> None:
        self._whole = self._chunk = blake3()
        self._chunk_bytes = 0
        self._digests: list[bytes] = []

    def update(self, data: bytes | memoryview, digest: bytes = b"") -> None:
        """Add content. If `data` is one whole chunk, `digest` may be its known digest."""
        rest = memoryview(data)
        while piece := rest[: CHUNK_BYTES - self._chunk_bytes]:
            rest = rest[len(piece) :]
            self._whole.update(piece)
            is_known = len(piece) == CHUNK_BYTES and bool(digest)
            if not is_known and self._chunk is not self._whole:
                self._chunk.update(piece)
            self._chunk_bytes += len(piece)
            if self._chunk_bytes == CHUNK_BYTES:
                self._digests.append(digest if is_known else self._chunk.digest())
                self._chunk, self._chunk_bytes = blake3(), 0

    def digest(self) -> bytes:
        return self._whole.digest()

    def digest_list(self) -> bytes:
        return b"".join([*self._digests, self._chunk.digest() if self._chunk_bytes else b""])
