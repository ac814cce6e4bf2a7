"""`dws backup-key`, and encrypted backups of a real cluster."""

import os
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from dws import Client
from dws.auth.keys import ClusterKeys
from dws.backup import saver
from dws.backup.encrypted.keys import RecoveryKey
from dws.backup.key_record import install_key, load_write_key
from dws.backup.targets import open_reader
from dws.errors import Unavailable
from dws.protocol.names import BACKUP_KEY_PAGE, BACKUP_PREFIX
from tests.backup.test_restore_checksums import crc
from tests.cluster.backups.test_config_backup import names, wipe

pytestmark = pytest.mark.slow

PAGES = {f"/payroll/{number}": b"salary %d" % number for number in range(4)}


@pytest.fixture(autouse=True)
def client(running):
    running.admin.put(PAGES)
    return running.admin


def test_a_backup_needs_no_recovery_key_and_a_restore_does(dws, client):
    assert "dws backup-key" in dws("backup saved --encrypt", 2).stderr
    key = dws("backup-key").stdout
    assert dws("backup-key", 5).stdout == ""
    assert key.strip().encode() not in client.get(BACKUP_KEY_PAGE)
    assert "encrypting the backups" in dws("backup saved", role="read").stderr
    assert "only encrypted" in dws("backup saved --no-encrypt", 2).stderr
    assert dws.json("backup saved")["new_bytes"] == 0
    stored = b"".join(bytes(it) + it.read_bytes() for it in Path("saved").rglob("*") if it.is_file())
    assert b"payroll" not in stored and b"salary" not in stored
    wipe(client)
    assert "DWS_BACKUP_KEY" in dws("restore saved", 2).stderr
    assert "wrong recovery key" in dws("restore saved", 6, DWS_BACKUP_KEY=RecoveryKey.generate().text).stderr
    assert key.strip() not in dws(f"restore saved --backup-key {key}", 2).stderr
    assert dws("restore saved --verify", DWS_BACKUP_KEY=key).stdout.count("intact") == 2
    dws("restore saved", DWS_BACKUP_KEY=key)
    assert client.get_many(list(PAGES)) == PAGES
    assert names(client, BACKUP_PREFIX) == []


def test_unencrypted_backup_directory_stays_so_and_gets_no_key_file(dws, running):
    dws("backup saved")
    dws("backup-key")
    assert dws("backup saved").stderr == ""
    stored = b"".join(it.read_bytes() for it in Path("saved").rglob("*") if it.is_file())
    assert ClusterKeys.load(running.keys).identity.secret not in stored
    assert "use a new or empty" in dws("backup saved --encrypt", 2).stderr
    Path("saved/snapshots").mkdir()
    assert "intact" in dws("restore saved --verify").stdout


def test_restore_withholds_private_pages_if_the_private_setting_is_missing(dws, client, monkeypatch):
    Path("site/staff").mkdir(parents=True)
    Path("site/staff/index.html").write_text("internal")
    dws("deploy site --to /shop")
    key = dws("backup-key").stdout
    with monkeypatch.context() as patch:
        patch.setattr(Client, "private_prefixes", lambda self: ("/payroll/", "/shop/staff/"))
        dws("backup saved --encrypt")
    wipe(client)
    assert "`private` setting" in dws("restore saved", 5, DWS_BACKUP_KEY=key).stderr
    assert names(client, "/payroll/") == names(client, "/shop/") == []
    dws("restore saved --allow-public", DWS_BACKUP_KEY=key)
    assert client.get_many(list(PAGES)) == PAGES


def test_an_admin_key_cannot_get_the_key_file(dws, client):
    assert dws("backup-key", 6, role="admin").stdout == ""
    install_key(client, RecoveryKey.generate(), None)
    assert "not created with this key file" in dws("backup saved --encrypt", 2).stderr
    assert load_write_key(client, None).key_file == b""
    # A job that uses a new directory every night still gets a backup.
    assert "is not encrypted" in dws("backup monday").stderr
    assert "intact" in dws("restore monday --verify").stdout


def test_a_host_without_the_key_file_backs_up_the_rotated_one(dws, client, running):
    key = RecoveryKey.generate()
    dws("backup-key --existing", DWS_BACKUP_KEY=key.text)
    rotated = ClusterKeys.load(running.keys).rotated(datetime.now(UTC), timedelta(hours=1))
    load_write_key(client, rotated)
    dws("backup saved --encrypt", role="read")
    with open_reader(Path("saved"), key) as reader:
        assert reader.key_file(reader.chosen()) == rotated.text()


def test_restore_skips_a_partly_corrupt_page_and_restores_other_pages(dws, client):
    key = dws("backup-key").stdout
    client.put({"/large": (large := os.urandom(9 << 20))})
    dws("backup saved --encrypt")
    wipe(client)
    [pack] = Path("saved/packs").iterdir()
    good = pack.read_bytes()
    pack.write_bytes(good[: 6 << 20] + bytes(8) + good[(6 << 20) + 8 :])
    assert f"/large: {pack} is damaged" in dws("restore saved", 5, DWS_BACKUP_KEY=key).stderr
    assert [it.name for it in client.list()] == list(PAGES)
    [problem] = dws.json("restore saved --verify", 5, DWS_BACKUP_KEY=key)["problems"]
    assert problem["name"] == "/large"
    pack.write_bytes(good)
    dws("restore saved", DWS_BACKUP_KEY=key)
    assert client.get("/large") == large


def test_a_deleted_and_a_damaged_snapshot_are_reported_with_remedies_that_work(dws):
    key = dws("backup-key").stdout
    for _ in range(3):
        dws("backup saved --encrypt")
    deleted, _, damaged = sorted(Path("saved/snapshots").iterdir())
    deleted.unlink()
    damaged.write_bytes(b"junk")
    assert "--at" in dws("restore saved", 5, DWS_BACKUP_KEY=key).stderr
    said = dws("backup saved --keep 2 --force-prune", 5).stderr
    assert f"such as {deleted.name}, were deleted" in said and "delete snapshots/NAME" in said
    damaged.unlink()
    assert "deleted 1 " in dws("backup saved --keep 2").stdout


def test_nothing_is_pruned_after_a_mass_deletion(dws, client):
    key = dws("backup-key").stdout
    dws("backup saved --encrypt")
    client.remove(list(PAGES))
    for _ in range(2):
        assert "lacks 4 of the 4 files" in dws("backup saved --keep 1", 5).stderr
    dws("backup saved --keep 1 --prune-only", 5)
    assert "restores that one" in dws("restore saved /payroll", 8, DWS_BACKUP_KEY=key).stderr
    assert "deleted 2 " in dws("backup saved --keep 1 --prune-only --force-prune").stdout


def test_a_page_that_is_replaced_during_its_download_is_saved_in_its_new_version(dws, client, monkeypatch):
    client.put({"/large": bytes(300_000)})
    download = saver._download_version

    def fail_once(source, record, on_progress, target):
        if record.name == "/large" and client.get("/large") != b"new":
            target.write(bytes(1000))
            client.put({"/large": b"new"})
            raise Unavailable("replaced")
        return download(source, record, on_progress, target)

    monkeypatch.setattr(saver, "_download_version", fail_once)
    key = dws("backup-key").stdout
    assert "different moments" in dws("backup saved --encrypt", 5).stderr
    wipe(client)
    dws("restore saved", DWS_BACKUP_KEY=key)
    assert client.get("/large") == b"new"


@pytest.mark.parametrize("option", ["--no-encrypt", "--encrypt"])
def test_restore_corrects_the_checksum_of_another_version_once(dws, client, option):
    pages = {"/mixed/small": b"small", "/mixed/large": bytes(5 << 20)}
    client.put(pages, extras=dict.fromkeys(pages, crc(b"another version")))
    key = {"DWS_BACKUP_KEY": dws("backup-key").stdout}
    dws(f"backup saved {option}")
    wipe(client)
    assert dws("restore saved /mixed", **key).stderr.count("corrected the S3 checksum") == 2
    assert [it.record.extra for it in client.stat(list(pages))] == list(map(crc, pages.values()))
    assert client.get_many(list(pages)) == pages
    assert "2 unchanged" in dws("restore saved /mixed --overwrite", **key).stdout
