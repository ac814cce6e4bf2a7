"""What a restore refuses or changes, so that it neither publishes nor loses files."""

import time
from types import SimpleNamespace

import pytest

from dws.backup.archive import Archive
from dws.protocol.releases import state_name
from dws.sdk.root_defaults import store_root_defaults
from dws.tenancy.records import Domain, LifecycleRule, Rule, extra_of, page_of
from loadgen.bench.self_signed import self_signed
from tests.cluster.actions import RELAXED, Shell, write_tree
from tests.cluster.backups.test_config_backup import everything, wipe
from tests.support.launcher.launch import NodeCluster, launch

pytestmark = pytest.mark.slow


def test_lifecycle_rule_whose_date_has_passed_removes_no_restored_file(dws, running, monkeypatch):
    client, now = running.admin, time.time()
    rule, other = (LifecycleRule(it, prefix=it, expire_at=int(now) + 3600) for it in ("old/", "none/"))
    client.create_bucket("logs")
    client.put({"/logs/old/a": b"a", "/notes/a": b"a"})
    client.set_bucket("logs", lifecycle=(rule, other))
    dws("backup saved")
    client.remove(["/logs/old/a"])
    monkeypatch.setattr("dws.backup.restore_config.time", SimpleNamespace(time=lambda: now + 7200))
    assert "/logs/old/a" in dws("restore saved", 8).stderr
    dws("restore saved /notes")
    wipe(client)
    dws("restore saved")
    assert [it.is_enabled for it in client.bucket("logs").settings.lifecycle] == [False, True]
    assert client.get("/logs/old/a") == b"a"


def test_domain_of_another_cluster_does_not_publish_this_clusters_files(dws, running, monkeypatch):
    client = running.admin
    client.put({"/www/index.html": b"home"})
    client.add_domain("www.test", to="/www")
    dws("backup saved")
    wipe(client)
    client.put({"/www/index.html": b"home", "/www/customers.csv": b"private"})
    monkeypatch.setattr(Archive, "cluster", lambda *_: "another")
    before = everything(client)
    said = dws("restore saved --overwrite", 8).stderr
    assert "/www/customers.csv" in said and "--allow-public" in said and "index.html" not in said
    assert everything(client) == before
    dws("restore saved --overwrite --allow-public")
    assert "www.test" in dws("domain ls").stdout


def test_restore_names_the_certificates_of_another_key_file(dws, running, tmp_path):
    running.admin.attach_certificate("a.test", *self_signed(tmp_path / "a", "a.test"))
    dws("backup saved")
    assert "unusable" not in dws("restore saved").stderr
    with launch(tmp_path / "new", layout=NodeCluster, keys=True, webservers=1, copies=1, **RELAXED) as new:
        assert "dws cert attach a.test" in Shell(new)("restore saved").stderr


def test_new_cluster_gets_the_backups_settings_in_place_of_its_defaults(dws, running):
    client = running.admin
    client.set_bucket("/", public=False, history_s=30 * 86_400, quota_bytes=10**6)
    client.create_bucket("cache", history_s=0)
    client.put({"/cache/a": b"a"})
    dws("backup saved")
    for prefixes, root_days in (["/cache"], 7), ([], 30):
        wipe(client)
        client.purge("/")
        client.internal.run(store_root_defaults)
        dws(" ".join(["restore saved", *prefixes]))
        assert client.bucket("/").settings.history_s == root_days * 86_400
        assert client.bucket("cache").settings.history_s == 0


def test_folder_without_a_setting_does_not_inherit_a_public_root(dws, running):
    client = running.admin
    client.put({"/dumps/db.sql": b"private", "/notes.txt": b"private"})
    dws("backup saved")
    wipe(client)
    client.set_bucket("/", public=True)
    assert dws.json("restore saved", 5)["withheld"] == 1
    assert client.bucket("dumps").settings.public is False
    assert [it.name for it in client.list()] == ["/dumps/db.sql"]


def test_public_root_of_a_backup_does_not_publish_this_clusters_folders(dws, running):
    client = running.admin
    client.set_bucket("/", public=True)
    dws("backup saved")
    wipe(client)
    client.put({"/dumps/db.sql": b"private"})
    assert dws.json("restore saved")["kept"] == 1
    assert client.bucket("/").settings is None


STAFF = Rule(path="/staff", allow=("10.0.0.0/8",))
FILES = {"index.html": b"home", "staff/pay.pdf": b"pay"}


@pytest.mark.parametrize("command", ["put", "deploy"])
def test_file_is_not_restored_to_a_domain_that_has_lost_its_rule(dws, running, command):
    client = running.admin
    client.create_bucket("www")
    dws(f"{command} {write_tree('site', FILES)} --to /www")
    client.add_domain("www.test", to="/www")
    client.set_domain("www.test", rules=[STAFF])
    dws("backup saved")
    wipe(client, "/www/")
    client.set_domain("www.test", rules=[], allow_public=True)
    assert "rule 1 of www.test" in dws("restore saved", 5).stderr
    assert not any(client.stat(["/www/staff/pay.pdf", state_name("/www")]))
    client.set_domain("www.test", rules=[Rule(path="/staff", block=True)])
    dws("restore saved")


def test_file_that_only_a_missing_domain_guards_follows_that_domain(dws, running):
    """As in 0.8.0, the bucket is open beside the guarded domain without a mark."""
    client, page = running.admin, "/www/staff/pay.pdf"
    client.create_bucket("www", public=True)
    client.put({f"/www/{path}": data for path, data in FILES.items()})
    domain = Domain("www.test", "/www/", rules=(STAFF,))
    client.put({page_of(domain): b""}, extras={page_of(domain): extra_of(domain)})
    dws("backup saved")
    wipe(client)
    assert dws.json("restore saved /www", 5)["withheld"] == 1
    assert "/www/staff/* at the gateway's own address is now closed" in dws("restore saved").stderr
    first, second = client.stat([page_of(domain), page])
    assert first.record.version < second.record.version


@pytest.mark.parametrize("command", ["put", "deploy"])
def test_no_flag_restores_a_replaced_password(dws, running, command):
    running.admin.create_bucket("www", public=True, is_site=True)
    for password in ("stolen", "new"):
        files = FILES | {"_headers": f"/staff/*\n  Basic-Auth: ann:{password}\n".encode()}
        dws(f"{command} {write_tree(password, files)} --to /www")
        if password == "stolen":
            dws("backup saved")
    before = everything(running.admin, "/www/_headers", state_name("/www"))
    assert "password that was replaced" in dws("restore saved --overwrite --allow-public", 5).stderr
    assert everything(running.admin, "/www/_headers", state_name("/www")) == before
