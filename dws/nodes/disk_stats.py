"""The size and the free space of a node's file system, reported as node counters."""

import shutil
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

_KEYS: Final = ("size bytes", "free bytes")


class DiskStats(Mapping[str, int]):
    """Read from the OS on each access. Both values are 0 if the file system has failed."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def __getitem__(self, key: str) -> int:
        try:
            size_bytes, _, free_bytes = shutil.disk_usage(self._directory)
        except OSError:
            size_bytes = free_bytes = 0
        return dict(zip(_KEYS, (size_bytes, free_bytes), strict=True))[key]

    def __iter__(self) -> Iterator[str]:
        return iter(_KEYS)

    def __len__(self) -> int:
        return len(_KEYS)
