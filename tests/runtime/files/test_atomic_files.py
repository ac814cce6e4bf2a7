"""A file that is written whole: what is on the disk at each moment, and when it is made durable."""

import errno
import os
from pathlib import Path

import pytest

from dws.runtime.files.atomic_files import write_atomic
from dws.runtime.files.store_directory import SyncFailed
from tests.stores.interruptions import failing


def test_atomic_write_syncs_file_before_rename_and_directory_after(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a power loss there is what was synced, and of the rest anything or nothing."""
    path, steps = tmp_path / "told.json", list[tuple[str, str]]()
    path.write_text("old")

    def note(call: str) -> None:
        real = getattr(os, call)

        def noted(descriptor: int) -> None:
            steps.append((Path(os.readlink(f"/proc/self/fd/{descriptor}")).name, path.read_text()))
            real(descriptor)

        monkeypatch.setattr(os, call, noted)

    note("fsync")
    note("fdatasync")
    write_atomic(path, "new")
    assert steps == [("told.json.new", "old"), (tmp_path.name, "new")]
    assert [each.name for each in tmp_path.iterdir()] == ["told.json"]


def test_atomic_write_replaces_a_leftover_temporary_file(tmp_path: Path) -> None:
    (tmp_path / "told.json.new").write_text("half of someth")
    write_atomic(tmp_path / "told.json", "new")
    assert [(each.name, each.read_text()) for each in tmp_path.iterdir()] == [("told.json", "new")]


def test_failed_sync_leaves_the_old_file_unchanged(tmp_path: Path) -> None:
    path = tmp_path / "told.json"
    path.write_text("old")
    with failing(os, "fdatasync", errno.EIO), pytest.raises(SyncFailed, match=r"told\.json"):
        write_atomic(path, "new")
    assert path.read_text() == "old"
