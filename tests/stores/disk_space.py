"""A stand-in for the result of os.statvfs."""

from dataclasses import dataclass


@dataclass
class DiskSpace:
    f_bavail: int
    f_files: int = 0
    f_favail: int = 0
    f_frsize: int = 1
    f_blocks: int = 0
    f_bfree: int = 0
