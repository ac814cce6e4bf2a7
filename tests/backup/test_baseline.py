"""Which pages of an earlier backup count as lost."""

import pytest

from dws.backup.archive import BackupEntry
from dws.backup.baseline import count_lost

NOW = 1000
STATE, BLOB, OTHER_BLOB = (f"/blog/_dws-releases/{name}" for name in ("state", "blobs/01", "blobs/02"))


def entries(pages: dict[str, int]) -> list[BackupEntry]:
    return [BackupEntry(name, "1.1", 0, "", "", 0.0, 0, expires) for name, expires in pages.items()]


@pytest.mark.parametrize(
    ("old", "new", "lost_and_total"),
    [
        ({}, [], (0, 0)),
        ({"/a": 0, "/b": 0}, ["/a", "/c", "/d"], (1, 2)),
        ({"/expired": NOW - 1, "/not-yet": NOW + 1}, [], (1, 1)),
        ({"/_dws/s3/parts/site/id/00001": NOW + 1}, [], (0, 0)),
        ({BLOB: 0, STATE: 0}, [OTHER_BLOB, STATE], (0, 2)),
        ({BLOB: 0, STATE: 0}, ["/other/_dws-releases/state"], (2, 2)),
    ],
)
def test_count_lost_ignores_expired_temporary_and_old_release_pages(
    old: dict[str, int], new: list[str], lost_and_total: tuple[int, int]
) -> None:
    assert count_lost(entries(old), entries(dict.fromkeys(new, 0)), NOW) == lost_and_total
