"""A directory of backups: what it names, what it refuses, what it deletes."""

import errno
import os
from collections.abc import Iterator
from pathlib import Path

import pytest
from blake3 import blake3

from dws.backup.archive import Archive, BackupEntry, BackupFooter, WritableArchive, writable
from dws.backup.base.interface import Retention
from dws.errors import ConfigError, DwsError, IntegrityError
from tests.stores.interruptions import failing


def entry(name: str, data: bytes) -> BackupEntry:
    return BackupEntry(name, "1.1", len(data), blake3(data).hexdigest(), "text/plain", 0.0, 0)


def back_up(archive: WritableArchive, *pages: tuple[str, bytes]) -> str:
    for _, data in pages:
        archive.add(data)
    manifest, end = archive.write_manifest("00", iter([entry(*page) for page in pages]))
    return archive.finish(manifest, end)


@pytest.fixture
def archive(tmp_path: Path) -> Iterator[WritableArchive]:
    with writable(tmp_path / "backups") as opened:
        yield opened


def test_equal_bytes_are_kept_once_for_all_backups(archive: WritableArchive) -> None:
    first = back_up(archive, ("/a", b"same"), ("/b", b"same"), ("/empty", b""))
    second = back_up(archive, ("/c", b"same"))
    assert archive.backups() == [first, second]
    assert [page.name for page in archive.entries(first)] == ["/a", "/b", "/empty"]
    assert archive.end(first) == BackupFooter(3, 8, False)
    assert sorted(archive.digests()) == sorted(blake3(data).hexdigest() for data in (b"same", b""))
    assert archive.check(entry("/c", b"same").digest).read_bytes() == b"same"
    assert archive.check(entry("/empty", b"").digest).read_bytes() == b""


def test_pruning_keeps_only_the_contents_of_retained_backups(archive: WritableArchive) -> None:
    back_up(archive, ("/a", b"old"), ("/b", b"both"))
    newest = back_up(archive, ("/a", b"new"), ("/b", b"both"))
    assert archive.keep(Retention(last=2)) == 0
    assert archive.keep(Retention(last=1)) == 1
    assert archive.backups() == [newest]
    assert sorted(archive.digests()) == sorted(blake3(data).hexdigest() for data in (b"new", b"both"))


def test_a_new_backup_is_the_newest_even_if_the_clock_went_back(archive: WritableArchive) -> None:
    manifests = archive.directory / "manifests"
    (manifests / f"{back_up(archive)}.jsonl").rename(manifests / "29990101T000000Z.jsonl")
    new = back_up(archive, ("/a", b"new"))
    archive.keep(Retention(last=1))
    assert archive.backups() == [new]


def test_unfinished_backup_is_not_listed_or_selected(archive: WritableArchive) -> None:
    archive.add(b"bytes")
    archive.write_manifest("00", iter([entry("/a", b"bytes")]))
    assert archive.backups() == []
    with pytest.raises(ConfigError, match="has no backup yet"):
        archive.chosen()


def test_a_backup_is_chosen_by_day_or_time(archive: WritableArchive) -> None:
    written = back_up(archive, ("/a", b"a"))
    manifests = archive.directory / "manifests"
    for name in ("20261217T230000Z", "20261218T140000Z"):
        (manifests / f"{name}.jsonl").write_bytes((manifests / f"{written}.jsonl").read_bytes())
    (manifests / f"{written}.jsonl").unlink()
    assert archive.chosen() == "20261218T140000Z"
    assert archive.chosen("2026-12-18") == "20261218T140000Z"
    assert archive.chosen("2026-12-18 13:59") == "20261217T230000Z"
    assert archive.chosen("2026-12-18T15:00+01:00") == "20261218T140000Z"
    assert archive.chosen("20261217T230000Z") == "20261217T230000Z"
    with pytest.raises(ConfigError, match="oldest: 20261217T230000Z"):
        archive.chosen("2026-12-16")
    with pytest.raises(ConfigError, match="invalid time 'yesterday'"):
        archive.chosen("yesterday")


def test_incomplete_or_invalid_manifest_raises_an_error(archive: WritableArchive) -> None:
    backup = back_up(archive, ("/a", b"a"), ("/b", b"b"))
    path = archive.directory / "manifests" / f"{backup}.jsonl"
    lines = path.read_bytes().splitlines(keepends=True)
    for changed, said in (
        (lines[:-1], "last line is not a valid backup manifest line"),
        (lines[:1] + lines[2:], "lists 1 files, but its footer says 2"),
        ([lines[0], b'{"name": 7}\n', *lines[2:]], "line 2 is not a valid backup manifest line"),
        ([b'{"dws_backup":4,"cluster":""}\n', *lines[1:]], "requires a newer dws release"),
        ([], "line 1 is not"),
    ):
        path.write_bytes(b"".join(changed))
        with pytest.raises(DwsError, match=said):
            list(archive.entries(backup))


def test_damaged_bytes_are_found_and_can_be_added_again(archive: WritableArchive) -> None:
    back_up(archive, ("/a", b"right"))
    digest = entry("/a", b"right").digest
    archive.path(digest).write_bytes(b"wrong")
    with pytest.raises(IntegrityError, match="is damaged"):
        archive.check(digest)
    assert archive.set_aside(digest).read_bytes() == b"wrong"
    with pytest.raises(IntegrityError, match="is missing"):
        archive.check(digest)
    back_up(archive, ("/a", b"right"))
    assert archive.check(digest).read_bytes() == b"right"


def test_archive_refuses_an_unrelated_directory_or_a_second_writer(tmp_path: Path) -> None:
    (tmp_path / "mine").mkdir()
    (tmp_path / "mine" / "letter.txt").write_text("dear")
    with pytest.raises(ConfigError, match="not empty and not a backup"), writable(tmp_path / "mine"):
        pass
    in_use = pytest.raises(ConfigError, match="another `dws backup` is writing")
    with writable(tmp_path / "new"), in_use, writable(tmp_path / "new"):
        pass
    with pytest.raises(ConfigError, match="is not a backup directory"):
        Archive(tmp_path / "mine").backups()


def test_failed_listing_is_not_taken_for_an_archive_without_backups(archive: WritableArchive) -> None:
    back_up(archive, ("/a", b"a"))
    with (
        failing(os, "scandir", errno.EACCES),
        failing(os, "listdir", errno.EACCES),
        pytest.raises(PermissionError),
    ):
        archive.backups()
