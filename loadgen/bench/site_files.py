"""The files that the benchmark serves: those of a real site, and random ones."""

import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

from loadgen.bench.peers import Missing
from loadgen.bench.traffic import destination_of
from patterns.zeromq import interrupts

DEFAULT_SITE: Final = Path("/usr/share/doc/python3.11/html")
FILE_MIN_BYTES: Final = 256
FILE_MAX_BYTES: Final = 300_000
_TEXT_SUFFIXES: Final = (".html", ".htm", ".txt", ".css", ".js", ".json", ".svg", ".xml")


def read_site(directory: Path | None) -> dict[str, bytes]:
    """Return the content of a site's files by URL path. With None, read the Python documentation.

    Hidden files, symbolic links and files outside the size limits are left out. Raises Missing if no HTML
    page remains.
    """
    root = directory or DEFAULT_SITE
    files = {}
    for file in sorted(root.rglob("*")):
        path = f"/{file.relative_to(root).as_posix()}"
        if "/." in path or file.is_symlink() or not file.is_file():
            continue
        if FILE_MIN_BYTES <= file.stat().st_size <= FILE_MAX_BYTES:
            files[path] = file.read_bytes()
    if not html_pages(files):
        raise Missing(
            f"a site with HTML pages in {root} (install the Debian package python3.11-doc, or use --site DIR)"
        )
    return files


def html_pages(files: Mapping[str, bytes]) -> list[str]:
    return [path for path in files if destination_of(path) == "document" and not path.endswith(".txt")]


def precompress(files: Mapping[str, bytes], compress: Callable[[bytes], bytes]) -> dict[str, bytes]:
    """Return the compressed form of each text file that gets smaller, by the file's own path."""
    encoded = {path: compress(body) for path, body in files.items() if path.endswith(_TEXT_SUFFIXES)}
    return {path: body for path, body in encoded.items() if len(body) < len(files[path])}


def write_files(root: Path, files: Mapping[str, bytes], suffix: str = "") -> None:
    for path, body in files.items():
        file = root / f"{path.lstrip('/')}{suffix}"
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(body)


def write_random_files(directory: Path, count: int, size_bytes: int, suffix: str = ".jpg") -> list[Path]:
    """Fill a new directory with numbered, incompressible files, and return their paths."""
    directory.mkdir(parents=True)
    files = [directory / f"{number}{suffix}" for number in range(count)]
    for file in files:
        interrupts.check()
        file.write_bytes(os.urandom(size_bytes))
    return files
