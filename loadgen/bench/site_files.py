"""The files that the benchmark stores: the HTML of a real site, and random ones."""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from dws.protocol.limits import MIB
from loadgen.bench.peers import Missing
from patterns.zeromq import interrupts

DEFAULT_SITE: Final = Path("/usr/share/doc/python3.11/html")
_PAGE_BYTES: Final = range(256, 300_001)


def read_html(directory: Path | None) -> bytes:
    """Return a site's HTML pages of ordinary size, joined. With None, read the Python documentation."""
    root = directory or DEFAULT_SITE
    pages = [file.read_bytes() for file in sorted(root.rglob("*.html")) if file.stat().st_size in _PAGE_BYTES]
    if not pages:
        raise Missing(
            f"a site with HTML pages in {root} (install the Debian package python3.11-doc, or use --site DIR)"
        )
    return b"".join(pages)


def write_files(root: Path, files: Mapping[str, bytes]) -> None:
    for path, body in files.items():
        file = root / path.lstrip("/")
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(body)


def write_random_files(directory: Path, count: int, size_bytes: int, suffix: str = ".jpg") -> list[Path]:
    """Fill a new directory with numbered, incompressible files, and return their paths."""
    directory.mkdir(parents=True)
    return [write_random(directory / f"{number}{suffix}", size_bytes) for number in range(count)]


def write_random(path: Path, size_bytes: int) -> Path:
    """Write a file in which nothing repeats, so that no server can save work by recognizing a chunk."""
    with path.open("wb") as file:
        for start in range(0, size_bytes, MIB):
            interrupts.check()
            file.write(os.urandom(min(MIB, size_bytes - start)))
    return path
