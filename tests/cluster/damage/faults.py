"""The drill's faults, and the choice of a file for them. This module knows none of dws's file formats."""

import os
import re
import sys
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from fnmatch import fnmatch
from functools import partial
from itertools import islice
from pathlib import Path
from random import Random
from typing import NamedTuple

BLOCK_BYTES = 4096
#: Each fault, with the number of blocks in use that it needs.
FAULTS = {"flip": 1, "zero": 1, "swap": 2, "truncate": 1, "delete": 0, "stray": 0}
#: The weight of a kind of file with no, one or more blocks in use.
_WEIGHTS = (1, 3, 15)
_STRAY_NAMES = (".{}.Xk3PqA", "{}~", "{}.bak", "{} (copy)", ".DS_Store")
_ZEROS = bytes(BLOCK_BYTES)


class Damage(NamedTuple):
    """What a fault did: the byte ranges that it `changed`, or the file that it added."""

    description: str
    changed: list[range]
    stray: Path | None = None

    def hits(self, content: bytes, original: bytes) -> bool:
        """Return True if the fault changed the place where the `original` file had this content."""
        at = original.rfind(content)
        return at >= 0 and any(at < it.stop and it.start < at + len(content) for it in self.changed)


def files_in(directory: Path) -> list[Path]:
    found = (Path(folder, name) for folder, _, names in os.walk(directory) for name in names)
    # The lock file of an open store is a link into memory, which no disk can damage.
    return sorted(it for it in found if it.is_file() and not it.is_symlink())


def kind_of(file: Path, directory: Path) -> str:
    """Return a file's relative path, with a `*` in place of each number."""
    return re.sub(
        r"\b([0-9a-f]*\d[0-9a-f]*|[a-f]{6,}|[a-f]{2}(?=/))\b", "*", str(file.relative_to(directory))
    )


def blocks_in_use(file: Path) -> Iterator[tuple[int, bytes]]:
    """Yield the blocks that are not all zeros, with their offsets. A file that has vanished has none."""
    with suppress(FileNotFoundError), file.open("rb", buffering=1 << 18) as opened:
        for number, block in enumerate(iter(partial(opened.read, BLOCK_BYTES), b"")):
            if not _ZEROS.startswith(block):
                yield number * BLOCK_BYTES, block


def draw_file(directory: Path, pattern: str, fault: str, rng: Random) -> Path | None:
    """Draw a kind of file and then a file, so that the many content files do not crowd out the metadata."""
    kinds: dict[str, dict[Path, int]] = defaultdict(dict)
    for file in files_in(directory):
        kind = kind_of(file, directory)
        if fnmatch(kind, pattern) and (used := len(list(islice(blocks_in_use(file), 2)))) >= FAULTS[fault]:
            kinds[kind][file] = _WEIGHTS[used]
    if not kinds:
        return None
    [files] = rng.choices(list(kinds.values()), [max(it.values()) for it in kinds.values()])
    return rng.choice(list(files))


def inject(file: Path, fault: str, rng: Random) -> Damage:
    """Damage a file in place, so that a process that has it open sees the damage too."""
    if fault == "delete":
        file.unlink()
        return Damage("deleted", [range(sys.maxsize)])
    if fault == "stray":
        stray = file.with_name(rng.choice(_STRAY_NAMES).format(file.name))
        stray.write_bytes(file.read_bytes()[: rng.choice((0, 100, None))])
        return Damage(f"added {stray.name}", [], stray)
    if len(blocks := dict(blocks_in_use(file))) < FAULTS[fault]:
        raise FileNotFoundError(f"{file} was replaced after it was drawn")
    # The ends of a file are drawn more often, because they hold its header and its latest writes.
    start = rng.choice([min(blocks), max(blocks), *rng.choices(list(blocks), k=4)])
    block = blocks.pop(start)
    offsets = [start + at for at, byte in enumerate(block) if byte]
    if fault == "truncate":
        size_bytes = rng.choice((0, start, *rng.choices(offsets, k=2)))
        os.truncate(file, size_bytes)
        return Damage(f"cut to {size_bytes} bytes", [range(size_bytes, sys.maxsize)])
    if fault == "flip":
        flipped = rng.choices(offsets, k=rng.choice((1, 1, 3)))
        writes = {at: bytes([block[at - start] ^ 1 << rng.randrange(8)]) for at in flipped}
    elif fault == "zero":
        writes = {start: bytes(len(block))}
    else:
        other_start, other = rng.choice(list(blocks.items()))
        writes = {start: (other + _ZEROS)[: len(block)], other_start: (block + _ZEROS)[: len(other)]}
    times = file.stat()
    with file.open("r+b") as opened:
        for at, data in writes.items():
            os.pwrite(opened.fileno(), data, at)
    os.utime(file, ns=(times.st_atime_ns, times.st_mtime_ns))  # a failing disk does not announce its changes
    changed = [range(at, at + len(data)) for at, data in writes.items()]
    return Damage(f"at byte {', '.join(map(str, writes))}", changed)
