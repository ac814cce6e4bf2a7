"""The objects of encrypted backups, and what each of them holds.

    packs/3fa9…                 content, as a sequence of blocks; each block is an age file
    lists/71c0…                 lines of manifests
    snapshots/20261219T205047Z  one backup: which lines form its manifest, and which packs they refer to
    journal/3fa9…               what a pack holds, until a snapshot refers to that pack
    locks/d41d…                 the process that is writing
    baseline                    the name of the last accepted backup
    dispute                     the note of a cluster that was refused although it had unsaved pages
    inventory                   the backups that must exist, so that a deletion is noticed
    retention                   how long Object Lock protects the objects

Packs, lists and snapshots never change. A snapshot is written after all that it needs, and deleted before.
"""

import re
import secrets
from typing import Final

from msgspec import Struct

from dws.backup.base.manifest import BackupEntry, BackupFooter
from dws.protocol.limits import KIB

FORMAT: Final = 4

PACKS: Final = "packs/"
LISTS: Final = "lists/"
SNAPSHOTS: Final = "snapshots/"
JOURNAL: Final = "journal/"
LOCKS: Final = "locks/"
BASELINE: Final = "baseline"
DISPUTE: Final = "dispute"
INVENTORY: Final = "inventory"
RETENTION: Final = "retention"

#: Smaller content shares a block, which is the least that a restore can download.
SHARED_BLOCK_BYTES: Final = 256 * KIB

_NAME: Final = re.compile(
    r"(packs|lists|journal|locks)/[0-9a-f]{24}|snapshots/\d{8}T\d{6}Z|baseline|dispute|inventory|retention"
)


def new_name(folder: str) -> str:
    return folder + secrets.token_hex(12)


def is_object(name: str) -> bool:
    """Return True if encrypted backups use objects with such a name."""
    return _NAME.fullmatch(name) is not None


def is_saved_object(path: str) -> bool:
    """Return True for the path of a pack, a list or a snapshot, below any prefix."""
    name = "/".join(path.split("/")[-2:])
    return name.startswith((PACKS, LISTS, SNAPSHOTS)) and is_object(name)


def is_leftover(name: str) -> bool:
    """Return True for the temporary file of an interrupted write to a directory."""
    return name.endswith(".new") and is_object(name.removesuffix(".new"))


class Block(Struct, array_like=True, frozen=True, gc=False):
    """A range of a pack that is compressed and encrypted as one."""

    pack: str
    offset: int
    length: int


class Chunk(Struct, array_like=True, frozen=True, gc=False):
    """A page's content or a part of it, as a range of a decrypted block."""

    digest: str
    block: Block
    start: int
    size_bytes: int


class Line(Struct, array_like=True, gc=False):
    """A manifest entry with the location of its content, or None if the cluster could not read that."""

    entry: BackupEntry
    chunks: list[Chunk] | None


class Run(Struct, array_like=True):
    """Consecutive lines of a list."""

    list_name: str
    first: int
    count: int


class ListInfo(Struct, array_like=True):
    """The length of a list, and the top-level folders that have a page in it."""

    lines: int
    folders: list[str]


class PackInfo(Struct, array_like=True):
    """The size and digest of an encrypted pack, the size of its content, and how much of that is in use."""

    size_bytes: int
    digest: str
    content_bytes: int
    used_bytes: int = 0


class Snapshot(Struct):
    """One backup.

    Attributes:
        runs: The lines of its manifest, in order.
        key_file: The cluster's key file as an age file, or b"".
        roster: The page with its hosts and shared settings as an age file, or b"".
        damaged: The packs of older backups that later backups must not reuse.
    """

    cluster: str
    end: BackupFooter
    runs: list[Run]
    lists: dict[str, ListInfo]
    packs: dict[str, PackInfo]
    key_file: bytes
    roster: bytes
    damaged: list[str]


class JournalEntry(Struct):
    """An uploaded pack, with the content that ends in it, by digest."""

    pack: str
    info: PackInfo
    contents: dict[str, list[Chunk]]
