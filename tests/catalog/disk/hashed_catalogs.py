"""Stored catalogs of the formats 1 to 4, with content that a release's ordinary files do not have.

The storage functions of 0.6.0 wrote them. Unless a test says otherwise, each has the header below.
"""

from pathlib import Path

from tests.stores.earlier_stores import EARLIER, unpack

CLUSTER, EPOCH, NONCE, DECISION = b"c" * 16, 3, 33, 10


def hashed_catalog(directory: Path, name: str, archive: str = "hashed-catalogs") -> Path:
    """Unpack an archive into `directory`, and return the directory of one of its catalogs."""
    unpack(EARLIER / f"{archive}.tar.xz", directory, name)
    return directory / name
