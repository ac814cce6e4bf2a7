"""Finds and corrects S3 metadata in a backup that describes other content than its entry has.

Before dws 0.7.0, a page that was replaced during a backup could get the ETag, checksum and part sizes of
another version. S3 clients reject such a page when they download it.
"""

import re
import sys
from base64 import b64encode
from collections import deque
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Final
from zlib import crc32

from msgspec.structs import replace

from dws.backup.base.manifest import BackupEntry, record_of
from dws.errors import IntegrityError
from dws.protocol.extras import IMPORT_STAMP
from dws.protocol.limits import KIB
from dws.protocol.s3 import (
    ALGORITHMS,
    CHECKSUM_NAMES,
    CHECKSUM_PREFIX,
    ETAG,
    PART_CHECKSUMS,
    PART_SIZES,
    Crc,
    PartLayout,
)

Content = bytes | Path | Iterator[bytes]

_DERIVED: Final = frozenset({ETAG, PART_SIZES, PART_CHECKSUMS, *CHECKSUM_NAMES})
_CRC32: Final = f"{CHECKSUM_PREFIX}crc32"
#: The library for the other CRCs is installed only on Linux.
_COMPUTABLE: Final = [
    it for it in CHECKSUM_NAMES if sys.platform == "linux" or it == _CRC32 or "crc" not in it
]
#: The ETag of a multipart object cannot be verified, because a copied part has no MD5.
_MD5: Final = re.compile("[0-9a-f]{32}")
_READ_BYTES: Final = 256 * KIB


class WrongChecksum(IntegrityError):
    """The content of a version is intact, but its S3 metadata describes other content."""


def without_checksums(extra: Mapping[str, str]) -> dict[str, str]:
    """Return the user metadata that a correction does not change."""
    return {key: value for key, value in extra.items() if key not in _DERIVED}


def verified(entry: BackupEntry, content: Content, *, is_suspect: bool) -> Content:
    """Return the content to upload, or raise WrongChecksum. A stream raises it before its last bytes.

    CRCs and part sizes are always verified. Other hashes would slow a restore down, so they are verified only
    with `is_suspect`, which means that pages changed during the backup.
    """
    extra, part_ends = entry.extra, []
    if _DERIVED.isdisjoint(extra):
        return content
    if PART_SIZES in extra:
        layout = PartLayout(record_of(entry))
        if not layout.is_multipart:
            raise WrongChecksum(f"the part sizes of {entry.name} do not add up to its size")
        part_ends = [layout.part(number + 1).end for number in range(layout.count)]
    keys = [it for it in _COMPUTABLE if it in extra and (part_ends or "-" not in extra[it])]
    # An imported object has the ETag of its source, which need not be an MD5.
    if not keys and IMPORT_STAMP not in extra and _MD5.fullmatch(extra.get(ETAG, "")):
        keys = [ETAG]
    if not keys or not (is_suspect or "crc" in keys[0]):
        return content
    checksum = _Checksum(keys[0], part_ends if "-" in extra[keys[0]] else [])

    def checked_blocks() -> Iterator[bytes]:
        for block in _blocks(content):
            checksum.update(block)
            if checksum.size_bytes == entry.size and checksum.text() != extra[keys[0]]:
                raise WrongChecksum(f"the {keys[0]} of {entry.name} does not match its content")
            yield block

    if isinstance(content, Iterator):
        return checked_blocks()
    deque(checked_blocks(), 0)
    return content


def corrected(entry: BackupEntry, content: Content) -> BackupEntry:
    """Return the entry with the ETag and checksums that an upload of its content in one part would have."""
    checksums = {key: _Checksum(key, []) for key in (ETAG, *_COMPUTABLE) if key in entry.extra}
    for block in _blocks(content):
        for checksum in checksums.values():
            checksum.update(block)
    values = {key: checksum.text() for key, checksum in checksums.items()}
    return replace(entry, extra=without_checksums(entry.extra) | values)


def _blocks(content: Content) -> Iterator[bytes]:
    if isinstance(content, bytes):
        yield content
    elif isinstance(content, Path):
        with content.open("rb") as file:
            yield from iter(partial(file.read, _READ_BYTES), b"")
    else:
        yield from content


class _Checksum:
    """Computes the value of one metadata key. With `part_ends`, it is a checksum of the parts' checksums."""

    def __init__(self, key: str, part_ends: list[int]) -> None:
        self.size_bytes = 0
        self._key = key
        self._part_ends = part_ends
        algorithm = "md5" if key == ETAG else key.removeprefix(CHECKSUM_PREFIX)
        self._new_hash = partial(Crc, crc32, 4) if key == _CRC32 else ALGORITHMS[algorithm]
        self._digests: list[bytes] = []
        self._hash = self._new_hash()

    def update(self, block: bytes) -> None:
        start, offset = 0, self.size_bytes
        self.size_bytes += len(block)
        while (done := len(self._digests)) < len(self._part_ends):
            if (end := self._part_ends[done] - offset) > len(block):
                break
            self._hash.update(block[start:end])
            self._digests.append(self._hash.digest())
            self._hash, start = self._new_hash(), end
        self._hash.update(block[start:])

    def text(self) -> str:
        if self._part_ends:
            whole = _Checksum(self._key, [])
            whole.update(b"".join(self._digests))
            return f"{whole.text()}-{len(self._digests)}"
        return self._hash.digest().hex() if self._key == ETAG else b64encode(self._hash.digest()).decode()
