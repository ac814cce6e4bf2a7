"""The benchmark of large S3 objects: its content, its integrity check and its memory sampling."""

import mmap
import os
from collections.abc import Callable
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from dws.protocol.limits import MIB
from loadgen.bench.driving import DriverFailed
from loadgen.bench.large_object import PART_BYTES, LargeObject
from loadgen.bench.process_usage import peak_private_bytes, written_bytes
from loadgen.bench.run import SMALL
from loadgen.bench.s3_transfers import _Transfers


def test_no_two_chunks_of_the_object_are_equal() -> None:
    content = LargeObject(PART_BYTES + 3 * MIB)
    data = b"".join(map(content.part, content.part_offsets))
    assert len(data) == content.size_bytes
    assert len({data[at : at + MIB] for at in range(0, len(data), MIB)}) == content.size_bytes // MIB


def test_a_download_with_swapped_parts_fails() -> None:
    content = LargeObject(2 * PART_BYTES)

    def download(key: str, offsets: range, take: Callable[[bytes], None]) -> None:
        for offset in reversed(offsets):
            take(content.part(offset))

    transfers = _Transfers(MagicMock(sizes=SMALL), "s3", MagicMock(download=download), [], content.size_bytes)
    with pytest.raises(DriverFailed, match="SHA-256"):
        transfers._verify()


def test_private_memory_and_written_bytes_are_measured(tmp_path: Path) -> None:
    nodes, before_bytes = [("test", os.getpid())], written_bytes(os.getpid())
    with peak_private_bytes(nodes) as before:
        (tmp_path / "file").write_bytes(bytes(MIB))
    with mmap.mmap(-1, 32 * MIB, mmap.MAP_PRIVATE) as memory, peak_private_bytes(nodes) as after:
        for _ in range(32):
            memory.write(b"x" * MIB)
    assert after["test"] - before["test"] > 16 * MIB
    assert written_bytes(os.getpid()) - before_bytes >= MIB
