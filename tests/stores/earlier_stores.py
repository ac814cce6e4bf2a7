"""Stores that an earlier release has written, for the tests that open them.

`earlier/FORMATS.tar.xz` has the directories of a balancer and three web servers, of which web-3 is drained.
A change of format adds a file, with the same pages, and keeps the others.

| file | written by | what it is |
| --- | --- | --- |
| page-2-catalog-1 | e0377f4 | a cluster that was stopped |
| page-3-catalog-3 | 0cbe1e1 | the catalog was copied while open: with its journal, as a kill leaves it |
| page-3-catalog-2 | 0cbe1e1 | the catalog is of one of three balancers |
| backup-1 | 0cbe1e1 | only `backup`, the directory that `dws backup` made |
| page-3-catalog-4 | 0.2.0 | a stopped cluster without web-3, which also has HISTORY |
| page-4 | 0.2.0 | only a stopped `web-1`, in which the page FRAGMENTED is a directory of fragments |
| backup-2 | 0.2.0 | a backup of that cluster |
| backup-4 | 0.5.0 | two encrypted backups of a restore of backup-2; the second also has ADDED |
| catalog-5 | 0.7.0 | only the `balancer` of page-3-catalog-4, after its web servers have reported |
| page-5 | 0.7.0 | only the `web-1` of page-3-catalog-3, after its migration |
| host-2 | 0.7.0 | only the JSON files of `host`, a single host named vm, without its keys and stores |
| host-0.7.0 | 0.7.0 | a stopped `host` named one, with PAGES in /files, and every kind of record |
| backups-0.7.0 | 0.7.0 | `format-1` to `format-4`, of that host; the third lacks LOST_GUARD |
| page-5-half-migrated | 0.7.0 | `from-2` and `from-3`: a `web-1` of these formats, stopped amid its rewrite |
| page-5-quarantined | 0.7.0 | a `webserver` that has set six whole pages aside after read errors |
| host-0.8.0 | 0.8.0 | like host-0.7.0, with rules, marks, share links and tests/releases/proxy_scene.py |

The secrets in these files are public. The cluster keys of both whole hosts are made of the byte 0x42.
"""

import tarfile
from pathlib import Path

from dws.protocol.messages import COMPLIANCE, GOVERNANCE, ObjectLock

EARLIER = Path(__file__).parent / "earlier"
#: Of clusters with a single balancer.
ARCHIVES = [EARLIER / "page-2-catalog-1.tar.xz", EARLIER / "page-3-catalog-3.tar.xz"]
OF_SEVERAL = EARLIER / "page-3-catalog-2.tar.xz"
BACKUP = EARLIER / "backup-1.tar.xz"
WITH_HISTORY = EARLIER / "page-3-catalog-4.tar.xz"
ORDERED_CATALOG = EARLIER / "catalog-5.tar.xz"
BACKUP_WITH_LOCKS = EARLIER / "backup-2.tar.xz"
ENCRYPTED_BACKUP = EARLIER / "backup-4.tar.xz"
#: Its recovery key, whose 32 bytes are all 0x42.
PUBLIC_TEST_KEY = "AGE-SECRET-KEY-1GFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPQ4EGAEX"
ADDED = {"/in-two-blocks.txt": b"0123456789" * 420_000}
SELF_DESCRIBING = EARLIER / "page-5.tar.xz"
HOST_DIRECTORY = EARLIER / "host-2.tar.xz"
WITH_FRAGMENTS = EARLIER / "page-4.tar.xz"
#: The name, version and content of a page made of three parts.
FRAGMENTED = "/joined", 2, b"a" * 1_100_000 + b"b" * 10 + b"c" * 300_000
WHOLE_HOSTS = {release: EARLIER / f"host-{release}.tar.xz" for release in ("0.7.0", "0.8.0")}
#: The address and the first port of the upstreams of host-0.8.0. Its alerts and backups go there too.
UPSTREAMS_AT = "127.8.0.70", 3080
BACKUPS_OF_HOST = EARLIER / "backups-0.7.0.tar.xz"
LOST_GUARD = "/files/guarded/_headers"
QUARANTINED = EARLIER / "page-5-quarantined.tar.xz"
HALF_MIGRATED = EARLIER / "page-5-half-migrated.tar.xz"

PAGES = {
    "/index.html": b"<h1>An earlier release</h1>\n",
    "/empty": b"",
    "/Größe über alles/ø & æ.txt": "Ünïcödé\n".encode(),
    "/replaced": b"the second version",
    "/in-a-file.txt": b"All work and no play makes Jack a dull boy.\n" * 8_000,
    "/in-chunks.txt": b"0123456789abcdef" * 90_000,
} | {f"/batch/{number:02}": b"%d\n" % number * number for number in range(20)}
#: Each page's versions with their locks, in the order in which they were put. None is a delete marker.
#: The bucket `kept` keeps its history forever, and `vault` has Object Lock. The locks end in the year 2100.
HISTORY: dict[str, list[tuple[bytes, ObjectLock | None] | None]] = {
    "/kept/removed": [(b"removed", None)],
    "/kept/replaced": [(b"a large first version\n" * 60_000, None), (b"second", None)],
    "/kept/restored": [(b"good", None), (b"mistake", None)],
    "/vault/edited": [
        (b"signed", ObjectLock(COMPLIANCE, 4_102_444_800.0)),
        (b"draft", None),
        (b"amended", ObjectLock(GOVERNANCE, 4_102_444_801.5, True)),
    ],
    "/vault/removed": [(b"evidence", ObjectLock(legal_hold=True)), None],
}
#: The content of the pages of HISTORY that exist. The first version of `/kept/restored` was restored.
CURRENT = {"/kept/replaced": b"second", "/kept/restored": b"good", "/vault/edited": b"amended"}
REMOVED = "/removed"
WEBSERVERS = ("web-1", "web-2")
DRAINED = "web-3"
#: Pages still on its disk, as the release that wrote them counts them.
LEFT_ON_DRAINED = {"page-2-catalog-1.tar.xz": 0, "page-3-catalog-3.tar.xz": 22, "page-3-catalog-2.tar.xz": 23}


def unpack(archive: Path, directory: Path, only: str = "") -> None:
    """Make `balancer`, `web-1`, … in the directory, or `only` one of them."""
    with tarfile.open(archive) as stores:
        # Python before 3.11.4, such as Debian 12's, has no extraction filters.
        stores.extraction_filter = getattr(tarfile, "data_filter", None)
        stores.extractall(directory, [it for it in stores if only in ("", it.name.partition("/")[0])])
