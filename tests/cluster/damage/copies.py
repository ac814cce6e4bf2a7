"""Finds the intact copies of the drill's files by searching the disks for their bytes, without asking dws."""

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from tests.cluster.damage.contents import Version
from tests.cluster.damage.faults import Damage, files_in

#: Long runs of zeros would slow the search down.
_PREALLOCATED = bytes(4096)


class Copy(NamedTuple):
    """An intact copy. For content in files of its own, `written_ns` tells the copy from a replacement."""

    version: Version
    store: Path
    written_ns: tuple[int, ...]


def copies_in(store: Path, parts: Mapping[Version, list[bytes]], stray: Path | None = None) -> set[Copy]:
    segments = b"".join(_read(store / "segments", stray)).replace(_PREALLOCATED, bytes(16))
    large = _read(store / "pages", stray)
    return {
        Copy(version, store, tuple(large.get(piece, 0) for piece in pieces))
        for version, its_parts in parts.items()
        for pieces in {tuple(its_parts), (b"".join(its_parts),)}  # a repair joins the parts of an upload
        if all(piece in large or piece in segments for piece in pieces)
    }


def copies_hit(
    copies: set[Copy], parts: Mapping[Version, list[bytes]], file: Path, original: bytes, damage: Damage
) -> set[Copy]:
    """Return the copies whose own content lay in the bytes of `file` that a fault has changed."""
    return {
        copy
        for copy in copies
        if any(file.is_relative_to(copy.store / folder) for folder in ("segments", "pages"))
        and any(damage.hits(part, original) for part in parts[copy.version])
    }


def _read(directory: Path, stray: Path | None) -> dict[bytes, int]:
    """Return the content of each file with its modification time."""
    found = {}
    for file in files_in(directory):
        if file != stray:
            with suppress(FileNotFoundError):  # a running host deletes its garbage
                found[file.read_bytes()] = file.stat().st_mtime_ns
    return found
