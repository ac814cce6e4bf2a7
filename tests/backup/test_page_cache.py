"""A backup to a local directory leaves the page cache to other files."""

import os
import shutil
import subprocess
from pathlib import Path
from typing import BinaryIO
from unittest.mock import Mock

import pytest
from blake3 import blake3

from dws.backup import archive as archive_module
from dws.backup.archive import writable
from dws.backup.stores.directory import DirectoryStore
from dws.protocol.limits import MIB
from dws.runtime.files.atomic_files import write_atomic
from dws.runtime.files.checked_files import evict_from_cache


def cached_bytes(path: Path | str) -> int:
    return int(subprocess.check_output(["fincore", "--bytes", "--noheadings", "--output=RES", path]))


@pytest.fixture(autouse=True)
def _needs_eviction(tmp_path: Path) -> None:
    write_atomic(probe := tmp_path / "probe", b"probe")
    evict_from_cache(probe)
    if not shutil.which("fincore") or cached_bytes(probe):
        pytest.skip("needs fincore, and a file system that is not in memory")


def test_plain_backup_evicts_the_content_that_it_writes_or_verifies(tmp_path: Path) -> None:
    with writable(tmp_path / "backups") as archive:
        path = archive.path(archive.add(os.urandom(MIB)))
        archive.finish(*archive.write_manifest("00", iter([])))
        assert cached_bytes(path) == 0
        archive.prepare(Mock(), verify=True)
        assert cached_bytes(path) == 0


def test_large_page_is_evicted_during_its_download(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(archive_module, "_WAITING_BYTES_MAX", MIB)
    chunks = [os.urandom(MIB) for _ in range(8)]

    def download(file: BinaryIO) -> Mock:
        for chunk in chunks:
            os.fsync(file.fileno())  # waits for the writeback of the previous chunk
            file.write(chunk)
        assert cached_bytes(file.name) <= 2 * MIB
        return Mock(digest=blake3(b"".join(chunks)).digest(), size=8 * MIB)

    with writable(tmp_path / "backups") as archive:
        assert archive.read(archive.receive(download).digest.hex()) == b"".join(chunks)


def test_encrypted_backup_evicts_the_packs_that_it_writes(tmp_path: Path) -> None:
    DirectoryStore(tmp_path).put("packs/a", os.urandom(MIB))
    assert cached_bytes(tmp_path / "packs/a") == 0
