"""The inodes of a page store's file system, and the spare ones that the store holds as empty files.

If another program has used up all inodes, the spare ones let a web server restart and delete pages.
"""

import os
from pathlib import Path
from typing import Final

_SPARE_NAME: Final = "spare-inodes"
_SPARE_COUNT: Final = 8


def inodes_of(disk: os.statvfs_result) -> tuple[int, int]:
    """Return the numbers of all inodes and of free ones. Both are 0 if there is no limit, as on btrfs."""
    return (disk.f_files, disk.f_favail) if 0 <= disk.f_favail <= disk.f_files else (0, 0)


def lacks_inodes(disk: os.statvfs_result, needed: int) -> bool:
    total, free = inodes_of(disk)
    return total > 0 and free < needed


def hold_spare_inodes(store: Path) -> None:
    (store / _SPARE_NAME).mkdir(exist_ok=True)
    for number in range(_SPARE_COUNT):
        (store / _SPARE_NAME / str(number)).touch()


def release_spare_inodes(store: Path) -> bool:
    """Give the spare inodes back if the file system is short of them. Return True if it is."""
    is_short = lacks_inodes(os.statvfs(store), _SPARE_COUNT)
    if is_short:
        for number in range(_SPARE_COUNT):
            (store / _SPARE_NAME / str(number)).unlink(missing_ok=True)
    return is_short
