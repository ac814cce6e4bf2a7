"""A host's small files survive one fault, and their second copies never undo a deliberate change."""

import errno
import json
import os
import tomllib
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from unittest.mock import patch

import pytest

from dws.auth.keys import ClusterKeys, key_source
from dws.errors import ConfigError, Refused
from dws.host.agent.founding import found
from dws.host.agent.rollout_runner import request_changes
from dws.host.agent.scrubber import Scrubber
from dws.host.directory import HostDirectory
from dws.host.etcd.certificates import ensure_certificates
from dws.nodes.directives_watcher import read_directives
from dws.protocol.config import Config
from dws.runtime.files.checked_files import JSON, SourceFile
from dws.stores.repairs import recorded_repairs, report_repair
from tests.stores.interruptions import failing
from tests.support.launcher.launch import HostCluster
from tests.support.waiting import until

NOW = datetime(2030, 6, 6, tzinfo=UTC)


@pytest.fixture
def directory(tmp_path: Path) -> HostDirectory:
    found(directory := HostDirectory(tmp_path), "h")
    assert not scrub(directory)
    return directory


def scrub(directory: HostDirectory) -> list[str]:
    """Scrub twice, and return all reported repairs."""
    scrubber = Scrubber(directory)
    scrubber.scrub()
    scrubber.scrub()
    return [it.repaired for it in scrubber.repairs([])]


@pytest.mark.parametrize(("days", "ages_s"), [(1, [86_400]), (31, []), (-1, [0]), (-2000, [])])
def test_repair_is_reported_unless_it_is_old_or_misdated(
    directory: HostDirectory, days: int, ages_s: list[int]
) -> None:
    with patch("time.time", NOW.timestamp):
        report_repair(directory.path, "a file")
    with patch("time.time", (NOW + timedelta(days)).timestamp):
        assert [it.age_s for it in Scrubber(directory).repairs([])] == ages_s


def flipped(content: bytes, at: int, bit: int = 0) -> bytes:
    return content[:at] + bytes([content[at] ^ 1 << bit]) + content[at + 1 :]


def damaged_forms(content: bytes) -> Iterator[bytes]:
    yield bytes(len(content))
    yield JSON.with_checksum(Path("disk.json"), b'{"id": "another file"}')
    yield b'{"role": "another file"}'
    for at in range(len(content)):
        yield content[:at]
        yield flipped(content, at, at % 8)
        yield flipped(flipped(content, at), 5, 1)


@pytest.mark.parametrize("name", ["keys", "host.json"])
def test_no_flip_or_truncation_changes_what_is_read(directory: HostDirectory, name: str) -> None:
    expected = ClusterKeys.load(directory.keys), directory.identity()
    with (directory.path / name).open("r+b", buffering=0) as file:
        for content in damaged_forms(file.read()):
            file.truncate(os.pwrite(file.fileno(), content, 0))
            assert (ClusterKeys.load(directory.keys), directory.identity()) == expected


@pytest.mark.parametrize("name", ["keys", "keys.copy", "host.json", "roster.json", "roster.json.copy"])
def test_damaged_file_is_restored_with_its_owner_and_mode(directory: HostDirectory, name: str) -> None:
    file, owner = directory.path / name, os.getuid() or 1234
    os.chown(directory.path / name.removesuffix(".copy"), owner, -1)
    os.chmod(directory.path / name.removesuffix(".copy"), 0o640)
    assert not scrub(directory)
    content = file.read_bytes()
    file.write_bytes(flipped(content, len(content) - 9))
    [report] = scrub(directory)
    assert report.startswith(f"{name} was damaged") and file.read_bytes() == content
    file.unlink()
    scrub(directory)
    assert (file.read_bytes(), file.stat().st_mode & 0o777, file.stat().st_uid) == (content, 0o640, owner)


def test_file_of_an_older_release_is_adopted_and_stays_readable_for_it(directory: HostDirectory) -> None:
    directory.identity_file.write_text('{"host_id": "new"}')
    assert not scrub(directory)
    directory.identity_file.unlink()
    assert scrub(directory)
    assert json.loads(directory.identity_file.read_text())["host_id"] == "new"
    assert tomllib.loads(directory.keys.read_text()).keys() == {"identity", "secrets"}


@pytest.mark.parametrize(
    "edit",
    [
        lambda text: ClusterKeys.new(NOW).text(),
        lambda text: text.partition("\n")[0] + "\n" + ClusterKeys.new(NOW).text(),
        lambda text: text.partition("\n")[2].replace("2030-06-08", "2030-06-09"),
        lambda text: text.replace("2030-06-08", "2030-06-01"),
        lambda text: text.rpartition("[[secrets]]")[0],
    ],
)
def test_copy_does_not_undo_an_edit_of_the_keys(directory: HostDirectory, edit) -> None:
    ClusterKeys.load(directory.keys).rotated(NOW, timedelta(days=2)).save(directory.keys)
    directory.keys.write_text(text := edit(directory.keys.read_text()))
    assert not scrub(directory)
    directory.keys.unlink()
    assert ClusterKeys.load(directory.keys) == ClusterKeys.parse(text, "")


def test_incomplete_new_key_file_does_not_bring_back_the_old_keys(directory: HostDirectory) -> None:
    directory.keys.write_text(ClusterKeys.new(NOW).text()[:240])
    assert not scrub(directory)
    with pytest.raises(ConfigError, match="not a complete key file"):
        ClusterKeys.load(directory.keys)


@pytest.mark.parametrize("fault", ["emptied", "overwritten", "flipped", "deleted"])
def test_loss_of_both_key_files_names_the_remedy(directory: HostDirectory, fault: str) -> None:
    for file in (directory.keys, key_source(directory.keys).copy):
        contents = {"overwritten": b"\xff", "flipped": file.read_bytes().replace(b"9999-", b"9998-")}
        file.write_bytes(contents.get(fault, b""))
        if fault == "deleted":
            file.unlink()
    assert not scrub(directory)
    with pytest.raises(ConfigError, match=f"another host.*dws keys init {directory.keys}"):
        ClusterKeys.load(directory.keys)


def test_saved_keys_replace_the_copy_and_their_repair_identifies_them(directory: HostDirectory) -> None:
    (link := directory.path / "link").symlink_to(directory.keys)
    (new := ClusterKeys.new(NOW)).save(link)
    directory.keys.unlink()
    assert f"{new.fingerprint()}, in use from 2030-06-06" in scrub(directory)[0]


def test_linked_key_file_is_left_alone(directory: HostDirectory) -> None:
    ClusterKeys.new(NOW).save(secret := directory.path / "secret")
    directory.keys.unlink()
    directory.keys.symlink_to(secret)
    assert not scrub(directory)
    assert directory.keys.is_symlink() and not key_source(directory.keys).copy.exists()


def test_removed_file_does_not_return(directory: HostDirectory) -> None:
    request_changes(directory, {"a": "b"})
    SourceFile(directory.requested_file).remove()
    assert not scrub(directory) and not directory.requested_changes()


def test_two_damaged_copies_do_not_count_as_an_empty_directory(directory: HostDirectory) -> None:
    directory.roster_file.unlink()
    SourceFile(directory.roster_file).copy.write_bytes(b"")
    with pytest.raises(Refused, match="no intact second copy"):
        found(directory)


def test_full_disk_allows_a_repair_and_keeps_no_outdated_copy(directory: HostDirectory) -> None:
    keys, roster = directory.keys.read_bytes(), SourceFile(directory.roster_file)
    directory.keys.unlink()
    (directory.path / ".roster.json.copy.spare").unlink()
    with patch("dws.runtime.files.atomic_files._create", side_effect=OSError(errno.ENOSPC, "full")):
        roster.write(b'{"id": "new"}')
        scrub(directory)
    assert directory.keys.read_bytes() == keys and not roster.copy.exists()
    scrub(directory)
    assert roster.copy.read_bytes() == roster.path.read_bytes()


def test_flipped_directives_do_not_lower_the_copies(tmp_path: Path) -> None:
    file = tmp_path / "directives.json"
    file.write_bytes(JSON.with_checksum(file, b'{"copies":3}').replace(b":3}", b":1}"))
    with pytest.raises(ConfigError, match="checksum"):
        read_directives(file, Config())


def test_damaged_certificate_for_etcd_is_issued_again(directory: HostDirectory) -> None:
    file = ensure_certificates(directory, "etcd", "127.0.0.1").pair
    file.write_bytes(damaged := flipped(file.read_bytes(), 400))
    ensure_certificates(directory, "etcd", "127.0.0.1")
    assert file.read_bytes() != damaged and len(scrub(directory)) == 1


def test_record_of_repairs_is_bounded_and_keeps_a_loss(tmp_path: Path) -> None:
    (tmp_path / "repairs.json").write_text("damaged")
    for number in range(9):
        report_repair(tmp_path, str(number), "" if number else "/page")
    assert [it.repaired for it in recorded_repairs(tmp_path)] == list("045678")


@pytest.mark.slow
def test_host_restores_its_files_and_doctor_reports_that(hosts: HostCluster) -> None:
    host = hosts.new().start()
    with host.client() as client:
        client.put({"/page": b"kept"})
    names = "keys host.json roster.json disks.json settings.json balancers directives.json"
    files = [host.directory.path / name for name in (*names.split(), "webserver/disk.json")]
    for file in files:
        file.write_bytes(b"")
    until(lambda: all(file.read_bytes() for file in files), "the repair")
    host.kill()
    for file in files:
        file.unlink()
    with host.start().client() as client:
        assert client.get("/page") == b"kept"
    until(lambda: "healthy:" in host.command("doctor", check=False).stdout, "a healthy cluster")
    assert "was restored from" in host.command("doctor").stdout


def unreadable(*files: Path):
    """Fail the reads of these files, as long as they keep their inodes."""
    inodes, read_bytes = {file.stat().st_ino for file in files}, Path.read_bytes

    def read(path: Path) -> bytes:
        if path.stat().st_ino in inodes:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return read_bytes(path)

    return patch.object(Path, "read_bytes", read)


def test_read_errors_on_both_copies_are_not_reported_as_damage(directory: HostDirectory) -> None:
    file = SourceFile(directory.roster_file)
    with unreadable(file.path, file.copy), pytest.raises(OSError, match="Input/output"):
        file.scrub()
    with failing(Path, "stat", errno.EIO), pytest.raises(OSError, match="Input/output"):
        file.exists()
    assert not scrub(directory)


def test_unreadable_file_is_kept_when_its_copy_replaces_it(directory: HostDirectory) -> None:
    file = SourceFile(directory.roster_file)
    file.path.write_text("an edit")
    with unreadable(file.path):
        assert "was unreadable" in file.scrub()
    assert file.path.read_bytes() == file.copy.read_bytes()
    assert file.copy.with_suffix(".damaged").read_text() == "an edit"
