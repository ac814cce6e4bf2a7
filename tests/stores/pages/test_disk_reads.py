"""What is read back is what the disk has, whatever of it is in memory, and whoever has it there.

The disk is a file with a file system in it, so that its bytes can be changed below the kernel's cache.
"""

import mmap
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from dws.protocol.limits import CHUNK_BYTES, MIB
from dws.runtime.files.checked_files import evict_from_cache
from dws.stores.interface import GOOD, WRONG, Damaged, Part, SetAside
from dws.stores.pages import disk_reads
from dws.stores.pages.disk_reads import DirectReadCheck, DiskReads
from dws.stores.pages.page_store import LmdbPageStore
from tests.stores.pages.samples import INLINE, QUOTA, content, put

SMALL, LARGE = 3000, CHUNK_BYTES + 7

#: Reads a page as an HTTP endpoint does, says so, and keeps it mapped until it is told to end.
ENDPOINT = """
import sys
from pathlib import Path
from dws.stores.pages.page_reader import SharedPageReader
reader = SharedPageReader(Path(sys.argv[1]))
print(len(reader.get("/page", 1) or b""), flush=True)
sys.stdin.read()
"""


class Disk:
    """A file system in a file, with a page store on it."""

    def __init__(self, directory: Path) -> None:
        self.image, self.mounted = directory / "image", directory / "mounted"
        self._offset = 0
        self.mounted.mkdir()
        with self.image.open("wb") as file:
            file.truncate(96 * MIB)
        for command in (
            ["mkfs.ext4", "-q", "-F", str(self.image)],
            ["mount", "-o", "loop", str(self.image), str(self.mounted)],
        ):
            try:
                subprocess.run(command, check=True, capture_output=True)
            except (OSError, subprocess.CalledProcessError) as error:
                pytest.skip(f"a file system in a file takes the right to mount: {error}")
        self.store = LmdbPageStore(self.mounted / "store", quota_bytes=QUOTA)

    def change(self, data: bytes) -> None:
        """Change what the disk has of its one page, or change it back. The kernel's cache stays as it is."""
        middle = data[len(data) // 2 :][:32]
        changed = bytes(byte ^ 0xFF for byte in middle)
        with self.image.open("r+b") as file, mmap.mmap(file.fileno(), 0) as held:
            # Looked for once: the image is large.
            self._offset = self._offset or held.find(middle)
            file.seek(self._offset)
            file.write(changed if held[self._offset] == middle[0] else middle)

    def close(self) -> None:
        self.store.close()
        subprocess.run(["umount", str(self.mounted)], check=True)


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Disk]:
    disk = Disk(tmp_path)
    yield disk
    disk.close()


def sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    os.fsync(descriptor)
    os.close(descriptor)


def check(store: LmdbPageStore, *, doubted: bool = False) -> int:
    return store.check([Part("/page", 1, 0, 8, doubted)])[0]


@pytest.mark.parametrize("size", [SMALL, INLINE, LARGE])
def test_check_detects_disk_corruption_of_a_cached_page(disk: Disk, size: int) -> None:
    data = content("/page", 1, size)
    put(disk.store, "/page", 1, size)
    disk.store._checkpoint()  # for the other process
    with subprocess.Popen(
        [sys.executable, "-c", ENDPOINT, str(disk.store.path)], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as endpoint:
        assert endpoint.stdout is not None
        assert int(endpoint.stdout.readline()) == size
        assert disk.store.get("/page", 1) == data
        assert check(disk.store) == GOOD
        disk.change(data)
        assert disk.store.get("/page", 1) == data, "it is in memory"
        assert check(disk.store) == WRONG
        result = disk.store.commit([SetAside([Damaged("/page", 1, size // 2 // CHUNK_BYTES, "a test")])])[0]
        assert result.change is not None
        endpoint.communicate()


@pytest.mark.parametrize("size", [SMALL, LARGE])
def test_check_of_a_suspect_page_evicts_corrupt_cached_bytes(disk: Disk, size: int) -> None:
    data = content("/page", 1, size)
    put(disk.store, "/page", 1, size)
    disk.store.close()
    files = [path for path in disk.store.path.rglob("*") if path.is_file()]
    for path in files:
        sync(path)  # what is yet to be written stays in memory, and would be written over the change
    disk.change(data)
    for path in files:
        evict_from_cache(path)
    disk.store = LmdbPageStore(disk.store.path, quota_bytes=QUOTA)
    assert disk.store.get("/page", 1) != data
    disk.change(data)
    assert disk.store.get("/page", 1) != data, "it is in memory"
    assert check(disk.store, doubted=True) == GOOD
    assert disk.store.get("/page", 1) == data


def test_disk_read_returns_the_requested_range_up_to_end_of_file(tmp_path: Path) -> None:
    data, path, other = os.urandom(10_000), tmp_path / "file", tmp_path / "other"
    path.write_bytes(data)
    other.write_bytes(b"other")
    with DiskReads(DirectReadCheck()) as reads:
        for offset, size in (
            (0, 1),
            (0, 4096),
            (4095, 2),
            (5000, 5000),
            (4096, 0),
            (9000, 5000),
            (20_000, 10),
        ):
            assert reads.read(path, offset, size) == data[offset : offset + size], (offset, size)
            assert reads.read(other, 1, 100) == b"ther"
        with pytest.raises(FileNotFoundError):
            reads.read(tmp_path / "none", 0, 1)


def test_direct_reads_served_from_cache_are_logged_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"bytes")
    monkeypatch.setattr(disk_reads, "read_from_disks", lambda: 0)
    doubts = DirectReadCheck()
    for _ in range(3):
        with DiskReads(doubts) as reads:
            assert reads.read(path, 0, 5) == b"bytes"
    assert [record.message.count("disk corruption") for record in caplog.records] == [1]


def test_reads_fall_back_if_o_direct_is_unsupported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    path, opens = tmp_path / "file", os.open
    path.write_bytes(b"bytes")

    def refuses(name: Path, flags: int, *rest: int) -> int:
        if flags & os.O_DIRECT:
            raise OSError(22, "Invalid argument")
        return opens(name, flags, *rest)

    monkeypatch.setattr(os, "open", refuses)
    doubts = DirectReadCheck()
    for _ in range(3):
        with DiskReads(doubts) as reads:
            assert reads.read(path, 1, 9) == b"ytes"
    assert ["does not support O_DIRECT" in record.message for record in caplog.records] == [True]


def test_blocks_of_the_last_read_are_available_without_rereading(tmp_path: Path) -> None:
    path, data = tmp_path / "segment", bytes(range(250)) * 20
    path.write_bytes(data)
    with DiskReads(DirectReadCheck()) as disk:
        assert disk.already_read(path, 0, 10) is None
        disk.read(path, 4100, 10)
        assert disk.already_read(path, 4096, 904) == data[4096:]
        for other in ((path, 4095, 10), (path, 4096, 905), (tmp_path / "other", 4100, 10)):
            assert disk.already_read(*other) is None
