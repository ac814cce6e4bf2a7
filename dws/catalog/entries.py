"""The catalog's entries: the metadata of page versions.

The *key* of a current version is its page's name. A kept version has a key that no page can have: the name, a
NUL character and the version. Web servers know nothing of these keys.
"""

import re
from typing import Final
from zlib import crc32

import msgspec
from msgspec import Struct
from msgspec.structs import astuple, replace

from dws.protocol.messages import Record, Revision, encode

_KEPT: Final = "\0"
_KEPT_KEY: Final = re.compile(r"[^\0]*\0([0-9a-f]+)")


def kept_key(name: str, version: int) -> str:
    """Return the catalog's key for a version of a page that is kept but not current."""
    return f"{name}{_KEPT}{version:x}"


def is_kept(key: str) -> bool:
    return _KEPT in key


def name_in(key: str) -> str:
    """Return the name of the page that a catalog key belongs to."""
    return key.partition(_KEPT)[0]


def kept_version_in(key: str) -> int:
    """Return the version in a kept version's key, or 0 if the key is malformed."""
    return int(found[1], 16) if (found := _KEPT_KEY.fullmatch(key)) else 0


class RecordFields(Struct, array_like=True, frozen=True, gc=False):
    """The fields of a Record without the name. A listing decodes only this part of an entry."""

    version: int
    batch: bytes = b""
    size: int = 0
    digest: bytes = b""
    list_digest: bytes = b""
    content_type: str = ""
    modified: float = 0.0
    format: int = 0
    copies: int = 0
    expires: int = 0
    packed_extra: bytes = b""

    def record(self, name: str) -> Record:
        return Record(
            name, self.version, self.batch, self.size, self.digest, self.list_digest,
            self.content_type, self.modified, self.format, self.copies, self.expires, self.packed_extra,
        )  # fmt: skip


class Entry(RecordFields, frozen=True, gc=False):
    """A version as it is stored. A delete marker has only a version and a revision."""

    stored_revision: Revision | None = None

    @property
    def revision(self) -> Revision:
        """The stored revision, or the one that stands for a version from before its bucket's history."""
        return self.stored_revision or Revision(self.version)

    @property
    def restored_at(self) -> float:
        """The Unix time at which this version became current again, or 0."""
        revision = self.stored_revision
        return revision.since if revision and revision.earlier else 0.0


class PageEntry(Entry, frozen=True, gc=False):
    """An entry, with the numbers of the servers that store its version, in ascending order."""

    holders: tuple[int, ...] = ()


decode_record_fields: Final = msgspec.msgpack.Decoder(RecordFields).decode
decode_entry: Final = msgspec.msgpack.Decoder(Entry).decode


def entry_of(record: Record, revision: Revision | None) -> Entry:
    return Entry(
        record.version, record.batch, record.size, record.digest, record.list_digest, record.content_type,
        record.modified, record.format, record.copies, record.expires, record.packed_extra, revision,
    )  # fmt: skip


def entry_checksum(name: str, entry: Entry) -> int:
    """Return a checksum of a version's identity, content, metadata and lock.

    Balancers of different releases compare sums of these, so the result must never change. The stored row
    would not do, because its bytes change with every new field.
    """
    lock = entry.stored_revision and entry.stored_revision.lock
    return crc32(encode((
        name, entry.version, entry.size, entry.digest, entry.content_type, entry.expires, entry.packed_extra,
        lock and (lock.mode, float(lock.retain_until), lock.legal_hold),
    )))  # fmt: skip


def with_holders(entry: Entry, holders: tuple[int, ...]) -> PageEntry:
    return replace(PageEntry(*astuple(entry)), holders=holders)
