"""Stores that an earlier release has written, for the tests that open them.

`earlier/FORMATS.tar.xz` has the directories of a balancer and three web servers, of which web-3 is drained.
A change of format adds a file, with the same pages, and keeps the others.

| file | written by | what it is |
| --- | --- | --- |
| page-2-catalog-1 | e0377f4 | a cluster that was stopped |
| page-3-catalog-3 | 0cbe1e1 | the catalog was copied while open: with its journal, as a kill leaves it |
| page-3-catalog-2 | 0cbe1e1 | the catalog is of one of three balancers |
| backup-1 | 0cbe1e1 | only `backup`, the directory that `dws backup` made |
"""

import tarfile
from pathlib import Path

_EARLIER = Path(__file__).parent / "earlier"
#: Of clusters with a single balancer.
ARCHIVES = [_EARLIER / "page-2-catalog-1.tar.xz", _EARLIER / "page-3-catalog-3.tar.xz"]
OF_SEVERAL = _EARLIER / "page-3-catalog-2.tar.xz"
BACKUP = _EARLIER / "backup-1.tar.xz"

PAGES = {
    "/index.html": b"<h1>An earlier release</h1>\n",
    "/empty": b"",
    "/Größe über alles/ø & æ.txt": "Ünïcödé\n".encode(),
    "/replaced": b"the second version",
    "/in-a-file.txt": b"All work and no play makes Jack a dull boy.\n" * 8_000,
    "/in-chunks.txt": b"0123456789abcdef" * 90_000,
} | {f"/batch/{number:02}": b"%d\n" % number * number for number in range(20)}
REMOVED = "/removed"
WEBSERVERS = ("web-1", "web-2")
DRAINED = "web-3"
#: Pages still on its disk, as the release that wrote them counts them.
LEFT_ON_DRAINED = {"page-2-catalog-1.tar.xz": 0, "page-3-catalog-3.tar.xz": 22, "page-3-catalog-2.tar.xz": 23}


def unpack(archive: Path, directory: Path) -> None:
    """Makes `balancer`, `web-1`, … in the directory."""
    with tarfile.open(archive) as stores:
        stores.extractall(directory, filter="data")
