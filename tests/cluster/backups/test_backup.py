"""`dws backup` and `dws restore` on a running cluster."""

import threading
from pathlib import Path
from random import Random

import pytest
from blake3 import blake3

from dws.backup.archive import Archive
from dws.backup.base import buffers
from dws.backup.restore import Restore
from tests.cluster.backups.test_config_backup import dws, dws_json
from tests.support.launcher.launch import NodeCluster
from tests.support.waiting import until

pytestmark = pytest.mark.slow


def test_restore_recovers_the_content_and_metadata_of_lost_pages(
    running: NodeCluster, tmp_path: Path
) -> None:
    large = Random(1).randbytes(3_000_000)
    with running.client() as client:
        client.put({"/large": large}, copies=1, modified={"/large": 1000.5}, keep_s=3600)
        client.put({"/a": b"first", "/b/c": b"", "/ä": b"x"}, content_types={"/a": "text/x-mine"})
        before = {record.name: record for record in client.list()}
        code, told = dws_json(running, "backup", tmp_path / "backup")
        assert (code, told["pages"], told["new_bytes"], told["one_moment"]) == (0, 4, len(large) + 6, True)
        code, told = dws_json(running, "backup", tmp_path / "backup")
        assert (code, told["pages"], told["new_bytes"]) == (0, 4, 0)

        client.remove(["/large", "/b/c", "/ä"])
        client.put({"/a": b"second", "/new": b"new"})
        code, plan = dws_json(running, "restore", tmp_path / "backup", "--dry-run")
        assert code == 5
        assert {page["name"]: page["action"] for page in plan} == {
            "/large": "store", "/b/c": "store", "/ä": "store", "/a": "differs",
        }  # fmt: skip
        assert len(list(client.list())) == 2
        code, told = dws_json(running, "restore", tmp_path / "backup")
        assert (code, told["stored"], told["differs"]) == (5, 3, 1)
        assert client.get("/a") == b"second"
        code, told = dws_json(running, "restore", tmp_path / "backup", "/a", "/b", "--overwrite")
        assert (code, told["stored"], told["same"]) == (0, 1, 1)

        after = {record.name: record for record in client.list()}
        assert after.pop("/new").size == 3
        for name, record in before.items():
            now = after.pop(name)
            assert now.expires == record.expires and bool(now.expires) == (name == "/large")
            assert (now.digest, now.content_type, now.modified, now.copies) == (
                record.digest, record.content_type, record.modified, record.copies,
            )  # fmt: skip
        assert not after
        assert client.get_many(["/a", "/large", "/b/c"]) == {"/a": b"first", "/large": large, "/b/c": b""}


def test_expired_page_is_restored_only_with_the_permanent_option(
    running: NodeCluster, tmp_path: Path
) -> None:
    file, backups = tmp_path / "large", tmp_path / "backups"
    file.write_bytes(bytes(2_000_000))
    assert dws_json(running, "put", file, "--keep", "30d")[0] == 0
    [listed] = dws_json(running, "ls")[1]
    assert listed["expires"] == pytest.approx(listed["modified"] + 30 * 86_400, abs=3600)
    assert dws_json(running, "backup", backups)[0] == 0
    assert dws_json(running, "put", file, "--keep", "1s")[1]["skipped"] == 1
    until(lambda: not dws_json(running, "ls")[1], "the page has expired")

    [manifest] = (backups / "manifests").iterdir()
    manifest.write_text(manifest.read_text().replace(f'"expires":{listed["expires"]}', '"expires":1'))
    code, told = dws_json(running, "restore", backups)
    assert (code, told["stored"], told["expired"]) == (0, 0, 1)
    assert dws_json(running, "restore", backups, "--permanent")[0] == 0
    assert [page["expires"] for page in dws_json(running, "ls")[1]] == [None]


def test_corrupt_backup_data_is_skipped_by_restore_and_refetched_by_verify(
    running: NodeCluster, tmp_path: Path
) -> None:
    with running.client() as client:
        client.put({"/a": b"aaa", "/b": b"bbb"})
        assert dws_json(running, "backup", tmp_path)[0] == 0
        archive = Archive(tmp_path)
        archive.path(blake3(b"aaa").hexdigest()).write_bytes(b"aXa")
        client.remove(["/a", "/b"])
        code, told = dws_json(running, "restore", tmp_path)
        assert (code, told["stored"], told["damaged"]) == (5, 1, 1)
        assert [record.name for record in client.list()] == ["/b"]
        assert dws_json(running, "backup", tmp_path, "--verify")[0] == 5, "no page has them any more"

        archive.path(blake3(b"bbb").hexdigest()).write_bytes(b"bXb")
        code, told = dws_json(running, "backup", tmp_path, "--verify", "--keep", "1")
        assert (code, told["damaged"], told["deleted"]) == (0, 1, 2)
        assert archive.check(blake3(b"bbb").hexdigest())


def test_backup_after_a_mass_deletion_prunes_only_when_forced(running: NodeCluster, tmp_path: Path) -> None:
    def prune(*flags: str) -> tuple[int, int]:
        code, report = dws_json(running, "backup", tmp_path, "--keep", *flags)
        return code, report["deleted"]

    with running.client() as client:
        client.put({"/a": b"a", "/b": b"b", "/c": b"c"})
        assert prune("1") == (0, 0)
        client.remove(["/a", "/b", "/c"])
        assert prune("1") == (5, 0)
        assert prune("1") == (5, 0), "the previous backup is now the empty one"
        (tmp_path / "baseline").unlink()  # as in a directory that an earlier release wrote
        client.put({f"/other/{number}": b"" for number in range(4)})
        assert [prune("1"), prune("1")] == [(5, 0), (5, 0)]
    good = Archive(tmp_path).backups()[0]
    assert f"--at {good}" in dws(running, "restore", tmp_path, "--dry-run").stderr
    assert dws(running, "backup", tmp_path, "--force-prune").exit_code == 2
    assert prune("6", "--force-prune") == (0, 0)
    assert prune("1") == (0, 6), "the loss was accepted once"


def test_overwrite_restores_expiry_copies_and_type(running: NodeCluster, tmp_path: Path) -> None:
    pages = {"/empty": b"", "/large": bytes(2_000_000), "/small": b"small"}
    with running.client() as client:

        def settings() -> list[tuple[bytes, int, int, str]]:
            return [(each.digest, each.expires, each.copies, each.content_type) for each in client.list()]

        client.put(pages, copies=1, keep_s=3600, content_types={"/small": "text/x-mine"})
        client.put({"/removed": b"removed"}, copies=1)
        saved = settings()
        assert dws_json(running, "backup", tmp_path)[0] == 0
        client.put(pages)
        code, report = dws_json(running, "restore", tmp_path)
        assert (code, report["same"]) == (0, 4) and settings() != saved
        client.remove(["/removed"])
        code, report = dws_json(running, "restore", tmp_path, "--overwrite")
        assert (code, report["stored"], settings()) == (0, 4, saved)
        assert dws_json(running, "restore", tmp_path, "--overwrite")[1]["stored"] == 0


def test_backup_saves_consistent_pages_during_concurrent_writes(running: NodeCluster, tmp_path: Path) -> None:
    """Every version of a page tells its number in each of its bytes."""
    stop = threading.Event()

    def write() -> None:
        with running.client() as client:
            number = 0
            while not stop.is_set():
                number = (number + 1) % 256
                client.put({f"/{name}": bytes([number]) * 1000 for name in range(5)})
                client.put({"/large": bytes([number]) * 400_000})

    writer = threading.Thread(target=write)
    writer.start()
    try:
        with running.client() as client:
            until(lambda: len(list(client.list())) == 6, "every page is there")
        for _ in range(5):
            code, told = dws_json(running, "backup", tmp_path)
            assert (code, told["pages"]) == (0, 6)
    finally:
        stop.set()
        writer.join()
    archive = Archive(tmp_path)
    for backup in archive.backups():
        numbers = {}
        for entry in archive.entries(backup):
            data = archive.check(entry.digest).read_bytes()
            assert len(data) == entry.size == data.count(data[:1])
            numbers[entry.name] = data[0]
        assert archive.end(backup).one_moment
        assert len({numbers[f"/{name}"] for name in range(5)}) == 1, "a put is there whole"


def test_restore_reads_further_batches_while_its_puts_are_waiting(dws, running, monkeypatch):
    pages = {f"/{number}": bytes([number]) * 1_000 for number in range(8)}
    running.admin.put(pages)
    dws("backup saved")
    running.admin.remove(list(pages))
    small = buffers.own_buffers()._replace(batch_bytes=1_000, batches=2)
    monkeypatch.setattr(buffers, "buffers_for", lambda budget_bytes: small)
    read, storing, source, put = [], [], Restore._source, Restore._put_sources

    def slow_put(*arguments):
        storing.append(None)
        assert len(storing) <= small.batches
        until(lambda: len(read) >= 2 * small.batches, "further batches are read")
        try:
            return put(*arguments)
        finally:
            storing.pop()

    monkeypatch.setattr(Restore, "_source", lambda *arguments: read.append(None) or source(*arguments))
    monkeypatch.setattr(Restore, "_put_sources", slow_put)
    dws("restore saved")
    assert running.admin.get_many(list(pages)) == pages
