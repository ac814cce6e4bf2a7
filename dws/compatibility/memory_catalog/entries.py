"""The compact in-memory format of a visible page: one bytes object per page.

There may be millions of pages, so most lookups miss the CPU cache. One Python object per field used twice the
memory and caused twice as many cache misses. The fields that lookups need come first:

| bytes | field |
| --- | --- |
| 8 | version |
| 8 | size |
| 32 | digest |
| 1 | length of the list digest (the hash of the page's chunk hashes) |
| 4 | placement group number |
| 8 | record hash (names.py), 0 until first needed |
| 4 | slot in the placement group |
| 0 to 32 | list digest |
| 16 | batch id |
| the rest | msgpack: content type, modification time, format, and optionally expiry and user metadata |

A current version is stored under its page's name. A kept version is stored under a key that no page can have:
the name, a NUL character and the version. Web servers know nothing of these keys.
"""

from collections.abc import Iterator, Mapping
from struct import Struct as Layout
from typing import Any, Final

import msgspec
from msgspec import Struct

from dws.compatibility.memory_catalog.placement_groups import PlacementGroup
from dws.protocol.messages import Record, encode

_HEAD: Final = Layout("<QQ32sBIQI")
HEAD_BYTES: Final = _HEAD.size
#: The fields that are rewritten when a page changes groups: the group number and the cached record hash.
_MOVED: Final = Layout("<IQ")
_MOVED_AT: Final = Layout("<QQ32sB").size
_MOVED_END: Final = _MOVED_AT + _MOVED.size
_BATCH_BYTES: Final = 16
#: Returns (version, size, digest, list digest length, group number, record hash, slot).
unpack_page: Final = _HEAD.unpack_from
#: Returns the same fields up to the group number, which is all that lookups need.
unpack_head: Final = Layout("<QQ32sBI").unpack_from


class _Rest(Struct, array_like=True, gc=False):
    content_type: str
    modified: float
    format: int
    expires: int = 0
    packed_extra: bytes = b""


_decode_rest = msgspec.msgpack.Decoder(_Rest).decode


class PageEntry(Struct, gc=False):
    """A snapshot of a visible page's metadata.

    `copies` is the requested replica count, or 0 for the cluster default. `holders` lists the numbers of the
    servers that store this version, in ascending order.
    """

    version: int
    size: int
    digest: bytes
    list_digest: bytes
    batch: bytes
    content_type: str
    modified: float
    format: int
    copies: int
    holders: tuple[int, ...]
    expires: int = 0
    packed_extra: bytes = b""

    def record(self, name: str) -> Record:
        return Record(
            name, self.version, self.batch, self.size, self.digest, self.list_digest,
            self.content_type, self.modified, self.format, self.copies, self.expires, self.packed_extra,
        )  # fmt: skip


def pack(record: Record, group: int, slot: int) -> bytes:
    assert len(record.batch) == _BATCH_BYTES
    list_digest = record.list_digest
    head = _HEAD.pack(record.version, record.size, record.digest, len(list_digest), group, 0, slot)
    fields = record.content_type, record.modified, record.format
    if record.packed_extra:
        rest = encode((*fields, record.expires, record.packed_extra))
    else:
        rest = encode((*fields, record.expires) if record.expires else fields)
    return b"".join((head, list_digest, record.batch, rest))


def regroup(packed: bytes, group: int, known_hash: int) -> bytes:
    """Return a page's encoded metadata with two fields replaced: the number of its group (the pages on the
    same servers), and the hash that is cached for comparing page lists with web servers (0: not computed)."""
    return b"".join((packed[:_MOVED_AT], _MOVED.pack(group, known_hash), packed[_MOVED_END:]))


class Pages(Mapping[str, PageEntry]):
    """A read-only mapping from page name to metadata, unpacked on access. Each entry is a snapshot."""

    def __init__(self, packed: Mapping[str, bytes], groups: Mapping[int, PlacementGroup]) -> None:
        self._packed = packed
        self._groups = groups

    def __getitem__(self, name: str) -> PageEntry:
        packed = self._packed[name]
        version, size, digest, list_bytes, number = unpack_head(packed)
        batch_at = HEAD_BYTES + list_bytes
        rest_at = batch_at + _BATCH_BYTES
        list_digest, batch = packed[HEAD_BYTES:batch_at], packed[batch_at:rest_at]
        rest = _decode_rest(packed[rest_at:])
        group = self._groups[number]
        return PageEntry(
            version, size, digest, list_digest, batch, rest.content_type, rest.modified, rest.format,
            max(0, group.copies), group.holders, rest.expires, rest.packed_extra,
        )  # fmt: skip

    def get(self, name: str, default: Any = None) -> Any:
        return self[name] if name in self._packed else default

    def __contains__(self, name: object) -> bool:
        return name in self._packed

    def __iter__(self) -> Iterator[str]:
        return iter(self._packed)

    def __len__(self) -> int:
        return len(self._packed)
